id: missing-security-headers
name: Missing security headers
severity: info
description: The page lacks HTTP headers that protect users from attacks such as clickjacking and XSS.
remediation: >-
  Send the headers that the evidence lists with every page, such as `X-Content-Type-Options: nosniff`. In
  nginx, use `add_header` with `always`.
cwe: [CWE-693]
references: ['https://owasp.org/www-project-secure-headers/']
nuclei: [http-missing-security-headers]
tested_with: nginx
http:
  paths: [/]
  detector: headers
