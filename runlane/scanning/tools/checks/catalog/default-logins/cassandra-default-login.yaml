id: cassandra-default-login
name: Cassandra default login
severity: critical
description: The database accepts the superuser cassandra with its default password.
remediation: >-
  Create another superuser, and disable the default one with `ALTER ROLE cassandra WITH SUPERUSER = false AND
  LOGIN = false`.
cwe: [CWE-1392]
references: ['https://cassandra.apache.org/doc/latest/cassandra/managing/operating/security.html']
client: cqlsh {{address}} {{port}} -u cassandra
ports: [9042]
services: [cassandra]
default_login: true
passwords: [cassandra]
tested_with: Cassandra
tcp:
  - send: '\x04\0\0\0\x01\0\0\0\x16\0\x01\0\x0bCQL_VERSION\0\x053.0.0'
    expect: '^\x84...\x03'
    denied: '^\x84...\x02'
  - send: '\x04\0\0\0\x0f\0\0\0\x18\0\0\0\x14\0cassandra\0cassandra'
    expect: '^\x84...\x10'
    denied: '^\x84...\0.{4}\0\0\x01\0.*(incorrect|not permitted)'
