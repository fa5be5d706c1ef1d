id: envoy-no-auth
name: Envoy admin interface without authentication
severity: high
description: Anyone who reaches the service can read the configuration and stop the proxy.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [9901, 15000]
http:
  paths: [/server_info]
  product: envoy
  format: json
  match: ['"hot_restart_version"']
