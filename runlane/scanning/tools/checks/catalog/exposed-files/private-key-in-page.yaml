id: private-key-in-page
name: Private key in a page or script
severity: high
description: A public page or script contains a private key.
remediation: Revoke the secret, and keep its replacement on the server.
cwe: [CWE-798]
tested_with: nginx
http:
  scope: pages
  match: ['(?P<evidence>BEGIN [A-Z ]*PRIVATE KEY)-----(\s|\\+[rn])+([A-Za-z0-9+/]{40}|Proc-Type)']
