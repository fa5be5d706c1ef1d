id: victoriametrics-no-auth
name: VictoriaMetrics without authentication
severity: high
description: Anyone who reaches the service can read and delete all metrics.
remediation: Set -httpAuth.username and -httpAuth.password.
cwe: [CWE-306]
ports: [8428]
tested_with: VictoriaMetrics
http:
  paths: [/api/v1/series/count]
  product: victoriametrics
  match: ['^\{"status":"success","data":\[\d+\]']
