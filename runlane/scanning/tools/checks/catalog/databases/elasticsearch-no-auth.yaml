id: elasticsearch-no-auth
name: Elasticsearch or OpenSearch without authentication
severity: critical
description: Anyone who reaches the service can read and change every index.
remediation: >-
  Set `xpack.security.enabled: true` and create users. In OpenSearch, remove `plugins.security.disabled`.
cwe: [CWE-306]
references: ['https://www.elastic.co/guide/en/elasticsearch/reference/current/security-minimal-setup.html']
ports: [9200]
nuclei: [elasticsearch]
tested_with: OpenSearch
http:
  paths: [/_cluster/health]
  product: 'elasticsearch|opensearch'
  format: json
  match: ['"cluster_name"', '"active_shards"']
