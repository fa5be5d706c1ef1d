id: ollama-no-auth
name: Ollama without authentication
severity: high
description: Anyone who reaches the service can run, add and delete models.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [11434]
tested_with: Ollama
http:
  paths: [/api/tags]
  product: ollama
  match: ['^\{"models":\[']
