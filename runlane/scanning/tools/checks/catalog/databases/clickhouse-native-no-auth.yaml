id: clickhouse-native-no-auth
name: ClickHouse native protocol without authentication
severity: critical
description: Anyone who reaches the service can query the databases as the default user.
remediation: >-
  In users.xml, give the user `default` a `password_sha256_hex`, or limit its `networks`. Bind `tcp_port` to a
  private `listen_host`.
cwe: [CWE-306]
references: ['https://clickhouse.com/docs/operations/settings/settings-users']
client: clickhouse-client --host {{address}} --port {{port}}
ports: [9000]
services: [clickhouse]
nuclei: [clickhouse-unauth]
tested_with: ClickHouse
# A Hello packet with an empty password.
tcp:
  - send: '\0\x07runlane\x01\x01\xb1\xa8\x03\0\x07default\0'
    expect: '^\0\nClickHouse'
    denied: '^\x02(\x04\x02|[\xc0-\xc3]\0)\0\0'
