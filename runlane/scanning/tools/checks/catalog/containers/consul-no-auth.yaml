id: consul-no-auth
name: Consul without authentication
severity: high
description: Anyone who reaches the service can read and change services and keys.
remediation: Enable ACLs with `default_policy = "deny"`.
cwe: [CWE-306]
ports: [8500]
tested_with: Consul
http:
  paths: [/v1/agent/self]
  product: '\bconsul\b'
  format: json
  match: ['"Datacenter"', '"NodeName"']
