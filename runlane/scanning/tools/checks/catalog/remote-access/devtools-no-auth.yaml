id: devtools-no-auth
name: Node.js or Chrome debugger without authentication
severity: critical
description: Anyone who reaches the service can run code in the debugged process.
remediation: Remove `--inspect` or `--remote-debugging-port`, or bind it to loopback.
cwe: [CWE-306]
references: ['https://nodejs.org/en/learn/getting-started/debugging']
ports: [9222, 9229]
tested_with: Node.js
http:
  paths: [/json/version]
  product: 'headless|devtools'
  fallback_host: localhost
  format: json
  match: ['"Protocol-Version"', '"Browser"']
