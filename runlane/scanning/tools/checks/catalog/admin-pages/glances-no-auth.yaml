id: glances-no-auth
name: Glances without authentication
severity: medium
description: Anyone who reaches the service can see the host's processes and their arguments.
remediation: Start Glances with `--bind 127.0.0.1`, or require a password. Up to version 4, use `--password`. From version 5, set `password` under `[outputs]` to a hash from `glances --set-password`.
cwe: [CWE-306]
references: ['https://glances.readthedocs.io/en/latest/cmds.html']
ports: [61208]
tested_with: Glances
http:
  paths: [/api/5/system, /api/4/system, /api/3/system]
  product: glances
  format: json
  match: ['"os_name"', '"hr_name"']
