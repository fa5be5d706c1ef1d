id: session-cookie-flags
name: Session cookie without HttpOnly or Secure
severity: low
description: >-
  Scripts can read the session cookie, or browsers also send it over plain HTTP.
remediation: >-
  Set both flags, such as with `session.cookie_httponly` and `session.cookie_secure` in PHP.
cwe: [CWE-1004]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/Session_Management_Cheat_Sheet.html']
tested_with: PHP
http:
  applies_to: pages
  detector: cookies
  status: [200, 301, 302, 303, 307, 401]
