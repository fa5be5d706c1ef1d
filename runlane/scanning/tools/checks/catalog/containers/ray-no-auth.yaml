id: ray-no-auth
name: Ray dashboard without authentication
severity: critical
description: Anyone who reaches the service can run code on the cluster.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [8265]
tested_with: Ray
http:
  paths: [/api/version]
  product: 'ray dashboard'
  format: json
  match: ['"ray_version"']
