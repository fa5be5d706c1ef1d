id: missing-security-headers
name: Missing security headers
severity: low
description: The page lacks HTTP headers that protect users from attacks such as clickjacking and XSS.
remediation: Send the missing headers with every HTML page.
cwe: [CWE-693]
references: ['https://owasp.org/www-project-secure-headers/']
nuclei: [http-missing-security-headers]
tested_with: nginx
http:
  paths: [/]
  detector: headers
