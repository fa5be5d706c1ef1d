id: metrics-exposed
name: Metrics without authentication
severity: low
description: The metrics reveal software versions, internal names and load.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [9115, 9187]
nuclei: [prometheus-metrics]
tested_with: Alertmanager
http:
  paths: [/metrics]
  format: file
  match: ['(?m)^# TYPE (?P<evidence>\w+) (counter|gauge|summary|histogram|untyped)$']
