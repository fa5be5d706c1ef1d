id: kong-no-auth
name: Kong admin API without authentication
severity: critical
description: Anyone who reaches the service can change routes, credentials and plugins.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [8001, 8444]
http:
  paths: [/]
  product: kong
  format: json
  match: ['"tagline":"Welcome to kong"']
