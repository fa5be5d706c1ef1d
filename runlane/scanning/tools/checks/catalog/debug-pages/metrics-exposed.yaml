id: metrics-exposed
name: Metrics without authentication
severity: low
description: The metrics reveal software versions, internal names and load.
remediation: Deny `/metrics` in the proxy, or give the exporter a `--web.config.file` with `basic_auth_users`.
cwe: [CWE-306]
references: ['https://prometheus.io/docs/operating/security/']
ports: [9115, 9187]
nuclei: [prometheus-metrics]
tested_with: Alertmanager
http:
  paths: [/metrics]
  also_at: 'text/plain$'
  format: file
  match: ['(?m)^# TYPE (?P<evidence>\w+) (counter|gauge|summary|histogram|untyped)$']
