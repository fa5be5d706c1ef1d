id: supervisor-default-login
name: Supervisor default login
severity: critical
description: Supervisor accepts the password from its default configuration or its documentation.
remediation: Replace the example `username` and `password` under `[inet_http_server]`.
cwe: [CWE-1392]
references: ['https://supervisord.org/configuration.html']
ports: [9001]
default_login: true
values: ['user:123']
tested_with: Supervisor
http:
  paths: [/]
  product: 'server: Medusa|realm="default".*<title>Error response'
  match: ['Supervisor Status']
