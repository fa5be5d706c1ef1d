id: caddy-no-auth
name: Caddy admin API without authentication
severity: critical
description: Anyone who reaches the service can replace the server's configuration.
remediation: Set the global option `admin` to `localhost:2019` or `off`, and review the running configuration.
cwe: [CWE-306]
references: ['https://caddyserver.com/docs/api']
ports: [2019]
tested_with: Caddy
http:
  paths: [/config/admin]
  product: caddy
  fallback_host: '{{address}}'
  match: ['^\{.*"listen":"']
