id: exposed-credentials
name: Exposed credentials file
severity: critical
description: The web server hands out the stored login of a command-line tool.
remediation: Remove the file from the document root and rotate every secret in it.
cwe: [CWE-538]
tested_with: nginx
http:
  paths: [/.aws/credentials, /.git-credentials, /.npmrc, /.netrc, /.docker/config.json, /.kube/config]
  absent: '(?i)<(!doctype html|html|body)'
  format: file
  match:
    - '(?m)(?P<evidence>aws_secret_access_key|_authToken|"auth"|client-key-data|^ +token)\s*[=:]\s*"?\w\S*|^https?://[^\s:/]+:[^\s@]+@|^machine\s.*\spassword\s\S*'
  ignore: '(?i)[=:]\s*"?(xxxx|your|placeholder|redacted|(true|false|null|required)\b)'
