id: caddy-no-auth
name: Caddy admin API without authentication
severity: critical
description: Anyone who reaches the service can replace the server's configuration.
remediation: Bind the admin endpoint to loopback, or turn it off.
cwe: [CWE-306]
ports: [2019]
tested_with: Caddy
http:
  paths: [/config/admin]
  product: caddy
  headers:
    Host: '{{address}}'
  match: ['^\{.*"listen":"']
