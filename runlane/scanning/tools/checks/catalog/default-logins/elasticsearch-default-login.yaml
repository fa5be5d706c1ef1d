id: elasticsearch-default-login
name: Elasticsearch default login
severity: critical
description: Elasticsearch accepts the password from its default configuration or its documentation.
remediation: Change the password, or delete the account.
cwe: [CWE-1392]
ports: [9200]
default_login: true
values: ['elastic:changeme']
http:
  paths: [/_cluster/health]
  product: 'realm="security"'
  match: ['"cluster_name"']
