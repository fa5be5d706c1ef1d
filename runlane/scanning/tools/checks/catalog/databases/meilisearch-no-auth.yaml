id: meilisearch-no-auth
name: Meilisearch without authentication
severity: high
description: Anyone who reaches the service can read and change every index.
remediation: Start Meilisearch with --master-key.
cwe: [CWE-306]
ports: [7700]
tested_with: Meilisearch
http:
  paths: [/stats]
  product: meilisearch
  format: json
  match: ['"databaseSize"', '"indexes"']
