id: stack-trace
name: Stack trace in a page
severity: low
description: An error page reveals file paths and code.
remediation: >-
  Log errors instead of showing them, such as with `display_errors = Off` in PHP or `NODE_ENV=production` in
  Express.
cwe: [CWE-209]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/Error_Handling_Cheat_Sheet.html']
tested_with: PHP
http:
  applies_to: pages
  status: [400, 404, 500]
  match:
    - '(?P<evidence>Traceback \(most recent call last\)|\w+\.java:\d+\)|\.php</b> on line|node_modules/[\w/.-]+:\d+:\d+|<b>Stack Trace:</b>)'
