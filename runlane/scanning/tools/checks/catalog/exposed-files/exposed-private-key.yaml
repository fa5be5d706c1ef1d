id: exposed-private-key
name: Exposed private key
severity: critical
description: The web server hands out an SSH or TLS private key.
remediation: >-
  Delete the file and create a new key. Revoke the old one's certificate, or remove it from every
  `authorized_keys`.
cwe: [CWE-538]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/Key_Management_Cheat_Sheet.html']
nuclei: [server-private-keys]
tested_with: nginx
http:
  paths: [/.ssh/id_rsa, /.ssh/id_ed25519, /id_rsa, /server.key, /private.key, /key.pem, /privkey.pem]
  also_at: '(\.(pem|key)|/id_\w+) |^\s*-----BEGIN '
  format: file
  match: ['(?P<evidence>BEGIN [A-Z ]*PRIVATE KEY)-----(\s|\\n)+([A-Za-z0-9+/]{40}|Proc-Type)']
