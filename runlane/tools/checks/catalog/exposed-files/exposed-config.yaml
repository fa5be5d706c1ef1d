id: exposed-config
name: Exposed configuration with a secret
severity: high
description: The web server hands out a configuration file that sets a password or secret key.
remediation: Remove the file from the document root and rotate every secret in it.
cwe: [CWE-538]
tested_with: nginx
http:
  paths:
    - /config.json
    - /config.yml
    - /config.yaml
    - /config.ini
    - /config/database.yml
    - /appsettings.json
    - /application.properties
    - /application.yml
    - /settings.py
    - /web.config
    - /docker-compose.yml
    - /secrets.json
    - /credentials.json
    - /.vscode/sftp.json
  absent: '(?i)<(!doctype html|html|body)'
  match:
    - '(?im)(?P<evidence>password|passwd|secret|secret_?key|private_key)(["'']?[ \t]*[=:][ \t]*["''][^\s"''$<{*][^\s"'']{2,}["'']|[ \t]*[=:][ \t]*\w[^\s"''(\[]{5,}(\r?$|[;"]))'
