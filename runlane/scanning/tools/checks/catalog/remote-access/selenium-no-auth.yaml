id: selenium-no-auth
name: Selenium Grid without authentication
severity: high
description: Anyone who reaches the service can start browsers inside the network, with any arguments.
remediation: Start the grid with --username and --password.
cwe: [CWE-306]
ports: [4444]
tested_with: Selenium
http:
  paths: [/status]
  product: selenium
  format: json
  match: ['"message":\s*"Selenium Grid']
