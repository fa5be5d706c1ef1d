id: cassandra-no-auth
name: Cassandra or ScyllaDB without authentication
severity: critical
description: Anyone who reaches the service can read and change every keyspace.
remediation: >-
  Set `authenticator: PasswordAuthenticator` in cassandra.yaml, and replace the default superuser.
cwe: [CWE-306]
references: ['https://cassandra.apache.org/doc/latest/cassandra/managing/operating/security.html']
client: cqlsh {{address}} {{port}}
ports: [9042]
services: [cassandra]
tested_with: Cassandra
# STARTUP, which is answered by READY or AUTHENTICATE.
tcp:
  - send: '\x04\0\0\0\x01\0\0\0\x16\0\x01\0\x0bCQL_VERSION\0\x053.0.0'
    expect: '^\x84...\x02'
    denied: '^\x84...\x03'
