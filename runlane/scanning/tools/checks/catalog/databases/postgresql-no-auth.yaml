id: postgresql-no-auth
name: PostgreSQL without authentication
severity: critical
description: >-
  Anyone who reaches the service can log in as the superuser postgres, read all data and run programs.
remediation: >-
  Give each role a password, replace `trust` with `scram-sha-256` in pg_hba.conf, and reload the server.
cwe: [CWE-306]
references: ['https://www.postgresql.org/docs/current/auth-pg-hba-conf.html']
client: psql -h {{address}} -p {{port}} -U postgres -w -l
ports: [5432, 5433, 6432]
services: [postgresql]
nuclei: [pgsql-empty-password]
tested_with: PostgreSQL
# A startup message. The server answers AuthenticationOk if it needs no password.
tcp:
  - send: '\0\0\0)\0\x03\0\0user\0postgres\0database\0postgres\0\0'
    expect: '^R\0\0\0\x08\0\0\0\0'
    rejected: '^E.*pg_hba\.conf'
    # PgBouncer has one code for all errors, including a full pool, so its message decides.
    denied: '^R\0\0..\0\0\0[^\0]|^E.*\0(C28|M[^\0]*(authentication failed|no such user|login rejected))'
