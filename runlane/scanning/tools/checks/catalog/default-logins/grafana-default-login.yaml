id: grafana-default-login
name: Grafana default login
severity: critical
description: Grafana accepts the password from its default configuration or its documentation.
remediation: Change the password, or delete the account.
cwe: [CWE-1392]
ports: [3000]
nuclei: [grafana-default-login]
default_login: true
values: ['admin:admin', 'admin:prom-operator']
http:
  paths: [/api/user]
  product: grafana
  match: ['"isGrafanaAdmin"']
nmap: ['http-default-accounts:grafana']
