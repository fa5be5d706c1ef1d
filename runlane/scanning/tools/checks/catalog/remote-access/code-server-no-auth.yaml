id: code-server-no-auth
name: VS Code server without authentication
severity: critical
description: Anyone who reaches the service can edit files and open a terminal.
remediation: Require a password or a connection token.
cwe: [CWE-306]
tested_with: code-server
http:
  paths: [/]
  product: vscode
  match: ['id="vscode-workbench-web-configuration"']
