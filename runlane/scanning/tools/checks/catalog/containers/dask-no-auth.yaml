id: dask-no-auth
name: Dask dashboard without authentication
severity: medium
description: Anyone who reaches the service can see the workers, tasks and logs.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [8787]
tested_with: Dask
http:
  paths: [/json/identity.json]
  product: dask
  format: json
  match: ['"type":\s*"Scheduler"']
