id: vite-dev-server
name: Vite development server
severity: medium
description: The server hands out the project's source files.
remediation: Serve a production build instead.
cwe: [CWE-489]
ports: [5173]
tested_with: Vite
http:
  paths: ['/@vite/client']
  product: '@vite'
  format: file
  match: ['\[vite\] connect']
