id: neo4j-no-auth
name: Neo4j without authentication
severity: critical
description: Anyone who reaches the service can read and change the graph.
remediation: Set `dbms.security.auth_enabled=true` in neo4j.conf, and change the initial password.
cwe: [CWE-306]
references: ['https://neo4j.com/docs/operations-manual/current/authentication-authorization/']
ports: [7474]
tested_with: Neo4j
http:
  paths: [/db/neo4j/tx/commit]
  product: neo4j
  method: POST
  headers:
    Content-Type: application/json
  body: '{"statements":[]}'
  format: json
  match: ['"results":\s*\[\s*\]', '"errors":\s*\[\s*\]']
