id: netdata-no-auth
name: Netdata without authentication
severity: medium
description: Anyone who reaches the service can see the host's metrics and software.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [19999]
tested_with: Netdata
http:
  paths: [/api/v1/info]
  product: netdata
  format: json
  match: ['"mirrored_hosts"']
