id: alertmanager-no-auth
name: Alertmanager without authentication
severity: medium
description: Anyone who reaches the service can read and silence alerts.
remediation: Add `basic_auth_users` to the file given by --web.config.file.
cwe: [CWE-306]
ports: [9093]
tested_with: Alertmanager
http:
  paths: [/api/v2/status]
  product: alertmanager
  format: json
  match: ['"versionInfo"', '"cluster"']
