id: default-login
name: Default credentials
severity: critical
description: The service accepts a well-known default username and password.
remediation: Change the password and restrict network access to the service.
cwe: [CWE-1392]
references: ['https://owasp.org/www-project-web-security-testing-guide/']
default_login: true
values: ['admin:admin', 'admin:password']
tested_with: nginx
http:
  paths: [/]
  product: 'www-authenticate: basic'
  status: [200, 204, 301, 302, 303, 307, 308]
  match: ['^']
