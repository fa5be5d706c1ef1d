id: clickhouse-no-auth
name: ClickHouse without authentication
severity: critical
description: Anyone who reaches the service can query the databases as the default user.
remediation: >-
  In users.xml, give the user `default` a `password_sha256_hex`, or limit its `networks`. Remove `http_port`
  if it is unused.
cwe: [CWE-306]
references: ['https://clickhouse.com/docs/operations/settings/settings-users']
ports: [8123]
tested_with: ClickHouse
http:
  paths: ['/?query=SHOW%20DATABASES%20FORMAT%20JSONEachRow']
  product: clickhouse
  format: file
  match: ['(?m)^\{"name":"system"\}$']
