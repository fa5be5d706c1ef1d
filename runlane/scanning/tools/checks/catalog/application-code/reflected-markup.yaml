id: reflected-markup
name: Parameter that is reflected as HTML
severity: medium
description: >-
  The page repeats a parameter with its quotes and angle brackets unescaped, so a link can run a script as
  this site (reflected XSS).
remediation: >-
  Escape the value where it is written, such as with `htmlspecialchars` or the template engine's automatic
  escaping.
cwe: [CWE-79]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/Cross_Site_Scripting_Prevention_Cheat_Sheet.html']
tested_with: PHP
values: ['1"''></runlane>']
http:
  applies_to: pages
  detector: parameters
  status: [200, 400, 404, 500]
  match_headers: '(?im)^content-type: text/html'
  match: ['(?P<evidence>1"''></runlane>)']
