id: postgresql-cleartext
name: PostgreSQL without encryption
severity: low
description: The server does not offer TLS, so queries and their results cross the network in clear text.
remediation: Install a certificate, set `ssl = on`, and replace `host` with `hostssl` in pg_hba.conf.
cwe: [CWE-319]
references: ['https://www.postgresql.org/docs/current/ssl-tcp.html']
client: psql -w postgresql://{{endpoint}}/?sslmode=require
ports: [5432, 5433, 6432]
services: [postgresql]
plaintext_only: true
tested_with: PostgreSQL
# An SSLRequest.
tcp:
  - send: '\0\0\0\x08\x04\xd2\x16\x2f'
    expect: '^N$'
    denied: '^S$'
