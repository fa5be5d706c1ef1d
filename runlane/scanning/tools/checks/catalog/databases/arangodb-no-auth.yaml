id: arangodb-no-auth
name: ArangoDB without authentication
severity: critical
description: Anyone who reaches the service can read and change every database.
remediation: Set `authentication = true` under `[server]` in arangod.conf, and give root a password.
cwe: [CWE-306]
references: ['https://github.com/arangodb/arangodb']
ports: [8529]
http:
  paths: [/_api/database]
  product: arangodb
  format: json
  match: ['"result":\[[^\]]*"_system"']
