id: open-redirect
name: Open redirect
severity: medium
description: >-
  A link to this site can send its visitors on to any other, which helps phishing and the theft of login
  tokens.
remediation: >-
  Accept only paths on this site, or hosts from a list, as the destination. Reject values that start with
  `//`.
cwe: [CWE-601]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/Unvalidated_Redirects_and_Forwards_Cheat_Sheet.html']
tested_with: nginx
http:
  applies_to: redirects
  status: [301, 302, 303, 307, 308]
  match_headers: '(?m)^location: (https?:)?//runlane\.invalid/'
