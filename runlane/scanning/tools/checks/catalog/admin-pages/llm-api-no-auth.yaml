id: llm-api-no-auth
name: llama.cpp server without authentication
severity: medium
description: Anyone who reaches the service can run the models.
remediation: Start the server with an API key.
cwe: [CWE-306]
tested_with: llama.cpp
http:
  paths: [/props]
  product: llama
  format: json
  match: ['"default_generation_settings"']
