id: arangodb-no-auth
name: ArangoDB without authentication
severity: high
description: Anyone who reaches the service can read and change every database.
remediation: Set `server.authentication = true`.
cwe: [CWE-306]
ports: [8529]
http:
  paths: [/_api/database]
  product: arangodb
  format: json
  match: ['"result":\[[^\]]*"_system"']
