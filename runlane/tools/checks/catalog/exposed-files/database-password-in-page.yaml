id: database-password-in-page
name: Database password in a page or script
severity: high
description: A public page or script contains a connection URL with a password.
remediation: Revoke the secret, and keep its replacement on the server.
cwe: [CWE-798]
tested_with: nginx
http:
  scope: pages
  match: ['\b(?P<evidence>postgres(ql)?|mysql|mongodb(\+srv)?|amqps?|redis)://\w*:[\w!%.-]*\d[\w!%.-]*@']
