id: exposed-env
name: Exposed .env file
severity: critical
description: The web server exposes an environment file, which typically contains passwords and API keys.
remediation: Remove the file from the document root and rotate every secret in it.
cwe: [CWE-538]
references: ['https://12factor.net/config']
nuclei: [laravel-env, generic-env]
tested_with: Apache
http:
  paths: [/.env]
  scope: directories
  detector: env
