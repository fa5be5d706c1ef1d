id: couchdb-default-login
name: CouchDB default login
severity: critical
description: CouchDB accepts the password from its default configuration or its documentation.
remediation: Change the password, or delete the account.
cwe: [CWE-1392]
ports: [5984]
default_login: true
values: ['admin:admin', 'admin:password']
tested_with: CouchDB
http:
  paths: [/_membership]
  product: couchdb
  match: ['"all_nodes"']
