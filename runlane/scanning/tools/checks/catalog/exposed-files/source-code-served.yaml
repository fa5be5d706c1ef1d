id: source-code-served
name: Source code is served instead of run
severity: high
description: >-
  The web server sends a program's text instead of running it. Such code often contains database passwords, and
  shows how to attack the application.
remediation: >-
  Restore the handler for this type of file, such as `fastcgi_pass` in nginx, or take the files out of the web
  root. Rotate every secret in the code.
cwe: [CWE-540]
references: ['https://cwe.mitre.org/data/definitions/540.html']
tested_with: nginx
http:
  applies_to: pages
  detector: source
