id: pushgateway-no-auth
name: Prometheus Pushgateway without authentication
severity: medium
description: Anyone who reaches the service can read, forge and delete metrics.
remediation: Add `basic_auth_users` to the file given by --web.config.file.
cwe: [CWE-306]
ports: [9091]
tested_with: Pushgateway
http:
  paths: [/api/v1/status]
  product: pushgateway
  format: json
  match: ['"persistence\.file"']
