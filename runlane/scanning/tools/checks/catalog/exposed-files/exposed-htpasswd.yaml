id: exposed-htpasswd
name: Exposed password file
severity: high
description: The web server hands out user names with their password hashes.
remediation: >-
  Move the file out of the document root, adjust `AuthUserFile` or `auth_basic_user_file`, and change every
  password in it.
cwe: [CWE-538]
references: ['https://httpd.apache.org/docs/current/howto/auth.html']
tested_with: nginx
http:
  paths: [/.htpasswd]
  also_at: 'htpasswd|^(#[^\n]*\n|\s)*[\w.@-]+:(\$\w+\$|\{S?SHA\})'
  format: file
  match: ['(?m)^[\w.@-]+:(\$\w+\$|\{S?SHA\}|[./\w]{13}$)']
