id: cleartext-password-form
name: Web login without HTTPS
severity: medium
description: Anyone on the network path can read the passwords that users enter, or change the form.
remediation: >-
  Serve the page and any form's `action` over HTTPS, redirect HTTP to it, and send
  `Strict-Transport-Security`.
cwe: [CWE-319]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/Transport_Layer_Security_Cheat_Sheet.html']
tested_with: nginx
http:
  applies_to: pages
  status: [200, 401, 403]
  detector: password
  match: ['(?i)type\s*=\s*.?password'] # For the excerpt
  match_headers: '(?im)^www-authenticate: (?:[^\n]*, ?)?basic' # Likewise
