id: grafana-no-auth
name: Grafana without authentication
severity: medium
description: Anyone who reaches the service can view dashboards and query their data sources.
remediation: Set `enabled = false` under [auth.anonymous].
cwe: [CWE-306]
ports: [3000]
http:
  paths: [/api/org]
  product: grafana
  match: ['^\{"id":\d+,"name":.*"address1"']
