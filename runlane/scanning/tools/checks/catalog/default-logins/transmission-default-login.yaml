id: transmission-default-login
name: Transmission default login
severity: critical
description: Transmission accepts the password from its default configuration or its documentation.
remediation: Change the password, or delete the account.
cwe: [CWE-1392]
ports: [9091]
default_login: true
values: ['transmission:transmission']
tested_with: Transmission
http:
  paths: [/transmission/rpc]
  product: transmission
  status: [409]
  match: [X-Transmission-Session-Id]
