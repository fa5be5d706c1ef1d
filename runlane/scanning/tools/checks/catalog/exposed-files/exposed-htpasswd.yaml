id: exposed-htpasswd
name: Exposed password file
severity: high
description: The web server hands out user names with their password hashes.
remediation: Remove the file from the document root and rotate every secret in it.
cwe: [CWE-538]
tested_with: nginx
http:
  paths: [/.htpasswd]
  format: file
  match: ['(?m)^[\w.@-]+:(\$\w+\$|\{S?SHA\}|[./\w]{13}$)']
