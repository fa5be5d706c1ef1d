id: stack-trace
name: Stack trace in a page
severity: low
description: An error page reveals file paths and code.
remediation: Turn off detailed errors in production.
cwe: [CWE-209]
tested_with: PHP
http:
  scope: pages
  status: [400, 404, 500]
  match:
    - '(?P<evidence>Traceback \(most recent call last\)|\w+\.java:\d+\)|\.php</b> on line|node_modules/[\w/.-]+:\d+:\d+|<b>Stack Trace:</b>)'
