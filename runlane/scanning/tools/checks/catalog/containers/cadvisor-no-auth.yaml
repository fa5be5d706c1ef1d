id: cadvisor-no-auth
name: cAdvisor without authentication
severity: medium
description: Anyone who reaches the service can inspect the host and its containers.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [4194]
http:
  paths: [/api/v1.3/machine]
  product: cadvisor
  format: json
  match: ['"num_cores"', '"machine_id"']
