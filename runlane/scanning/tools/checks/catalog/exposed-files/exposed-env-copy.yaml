id: exposed-env-copy
name: Exposed copy of a .env file
severity: critical
description: The web server hands out an environment file, which typically contains passwords and API keys.
remediation: Remove the file from the document root and rotate every secret in it.
cwe: [CWE-538]
tested_with: nginx
http:
  paths: [/.env.local, /.env.production, /.env.prod, /.env.bak, /.env.old]
  detector: env
