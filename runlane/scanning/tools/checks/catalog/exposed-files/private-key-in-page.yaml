id: private-key-in-page
name: Private key in a page or script
severity: critical
description: A public page or script contains a private key.
remediation: >-
  Replace the key and revoke the old one. Sign on the server, and keep `.pem` and `.key` files out of the
  bundle.
cwe: [CWE-798]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/Key_Management_Cheat_Sheet.html']
tested_with: nginx
http:
  applies_to: pages
  match: ['(?P<evidence>(?P<secret_Private_key>BEGIN) [A-Z ]*PRIVATE KEY)-----(\s|\\+[rn])+(?P<value>([A-Za-z0-9+/]{40}|Proc-Type)([A-Za-z0-9+/=:,\s\\]|-\w|["'']\s*\+\s*\\?["''])*)']
