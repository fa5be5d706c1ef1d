id: exposed-shell-history
name: Exposed shell history
severity: medium
description: The web server hands out typed commands, which may include passwords.
remediation: Remove the file from the document root and rotate every secret in it.
cwe: [CWE-538]
tested_with: nginx
http:
  paths: [/.bash_history]
  absent: '(?i)<(!doctype html|html|body)'
  format: file
  match: ['(?m)^(cd|ls|sudo|ssh|git|mysql|export|curl) ']
