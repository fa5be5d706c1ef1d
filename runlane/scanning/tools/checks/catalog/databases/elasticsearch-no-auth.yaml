id: elasticsearch-no-auth
name: Elasticsearch or OpenSearch without authentication
severity: high
description: Anyone who reaches the service can read and change every index.
remediation: Enable the security features and create users.
cwe: [CWE-306]
ports: [9200]
nuclei: [elasticsearch]
tested_with: OpenSearch
http:
  paths: [/_cluster/health]
  product: 'elasticsearch|opensearch'
  format: json
  match: ['"cluster_name"', '"active_shards"']
