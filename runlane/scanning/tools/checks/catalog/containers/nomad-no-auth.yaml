id: nomad-no-auth
name: Nomad without authentication
severity: critical
description: Anyone who reaches the service can run jobs on the cluster.
remediation: Enable and bootstrap ACLs.
cwe: [CWE-306]
ports: [4646]
tested_with: Nomad
http:
  paths: ['/v1/jobs?per_page=1']
  product: nomad
  match_headers: x-nomad-index
  match: ['^\[']
