id: clickhouse-no-auth
name: ClickHouse without authentication
severity: high
description: Anyone who reaches the service can query the databases as the default user.
remediation: Give the user `default` a password, or limit its networks, in users.xml.
cwe: [CWE-306]
ports: [8123]
tested_with: ClickHouse
http:
  paths: ['/?query=SHOW%20DATABASES%20FORMAT%20JSONEachRow']
  product: clickhouse
  format: file
  match: ['(?m)^\{"name":"system"\}$']
