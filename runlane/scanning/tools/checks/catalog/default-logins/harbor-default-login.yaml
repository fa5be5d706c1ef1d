id: harbor-default-login
name: Harbor default login
severity: critical
description: Harbor accepts the password from its default configuration or its documentation.
remediation: Change the password, or delete the account.
cwe: [CWE-1392]
default_login: true
values: ['admin:Harbor12345']
http:
  paths: [/api/v2.0/users/current]
  product: harbor
  match: ['"sysadmin_flag"']
