id: monit-default-login
name: Monit default login
severity: critical
description: Monit accepts the password from its default configuration or its documentation.
remediation: Change the password, or delete the account.
cwe: [CWE-1392]
ports: [2812]
default_login: true
values: ['admin:monit']
tested_with: Monit
http:
  paths: ['/_status?format=xml']
  product: 'realm="monit"'
  match: ['<monit[ >]']
