id: exposed-env
name: Exposed .env file
severity: critical
description: The web server exposes an environment file, which typically contains passwords and API keys.
remediation: >-
  Move `.env` out of the document root, or serve only the application's `public` folder. Rotate every secret
  in it.
cwe: [CWE-538]
references: ['https://12factor.net/config']
nuclei: [laravel-env, generic-env]
tested_with: Apache
http:
  paths: [/.env]
  also_at: '/\.env '
  applies_to: directories
  detector: env
