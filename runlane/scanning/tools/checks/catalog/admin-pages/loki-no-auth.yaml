id: loki-no-auth
name: Grafana Loki without authentication
severity: high
description: Anyone who reaches the service can read all logs.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [3100]
http:
  paths: [/loki/api/v1/labels]
  product: loki
  match: ['^\{"status":"success"']
