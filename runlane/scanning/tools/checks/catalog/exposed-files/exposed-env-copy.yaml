id: exposed-env-copy
name: Exposed copy of a .env file
severity: critical
description: The web server hands out an environment file, which typically contains passwords and API keys.
remediation: >-
  Delete the copy, rotate every secret in it, and deny all paths that start with `/.env` in the web server.
cwe: [CWE-538]
references: ['https://12factor.net/config']
tested_with: nginx
http:
  paths: [/.env.local, /.env.production, /.env.prod, /.env.bak, /.env.old]
  also_at: '[^/]\.env |\.env\.(local|prod|stag|bak|old|backup|save)\w* |^((#|(export )?[A-Z]\w*=)[^\n]*\n|\s)*(export )?[A-Z_]*(PASS|SECRET|KEY|TOKEN)[A-Z_]*=(\S{5,}\d|\S*\d\S{5})'
  detector: env
