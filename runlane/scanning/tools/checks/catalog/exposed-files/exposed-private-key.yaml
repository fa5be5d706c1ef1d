id: exposed-private-key
name: Exposed private key
severity: critical
description: The web server hands out an SSH or TLS private key.
remediation: Remove the file and replace the key.
cwe: [CWE-538]
nuclei: [server-private-keys]
tested_with: nginx
http:
  paths: [/.ssh/id_rsa, /.ssh/id_ed25519, /id_rsa, /server.key, /private.key, /key.pem, /privkey.pem]
  format: file
  match: ['(?P<evidence>BEGIN [A-Z ]*PRIVATE KEY)-----(\s|\\n)+([A-Za-z0-9+/]{40}|Proc-Type)']
