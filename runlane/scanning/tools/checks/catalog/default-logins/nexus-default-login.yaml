id: nexus-default-login
name: Nexus Repository default login
severity: critical
description: Nexus Repository accepts the password from its default configuration or its documentation.
remediation: Change the password, or delete the account.
cwe: [CWE-1392]
ports: [8081]
default_login: true
values: ['admin:admin123']
http:
  paths: [/service/rest/v1/status/check]
  product: nexus
  match: ['"healthy"']
