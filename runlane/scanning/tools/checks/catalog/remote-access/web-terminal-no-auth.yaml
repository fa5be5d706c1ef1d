id: web-terminal-no-auth
name: Web terminal without authentication
severity: critical
description: Anyone who reaches the service can use a terminal on the host.
remediation: Start ttyd or GoTTY with --credential.
cwe: [CWE-306]
ports: [7681]
tested_with: ttyd
http:
  paths: [/]
  product: 'ttyd|gotty'
  match: ['<title>ttyd - Terminal<|<script src="[^"]*gotty(-bundle)?\.js']
