id: icecast-default-login
name: Icecast default login
severity: critical
description: Icecast accepts the password from its default configuration or its documentation.
remediation: Change the password, or delete the account.
cwe: [CWE-1392]
ports: [8000]
default_login: true
values: ['admin:hackme']
tested_with: Icecast
http:
  paths: [/admin/stats]
  product: icecast
  match: ['<icestats']
