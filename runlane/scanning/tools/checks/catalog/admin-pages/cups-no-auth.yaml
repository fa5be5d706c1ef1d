id: cups-no-auth
name: CUPS administration without authentication
severity: medium
description: Anyone who reaches the service can open the administration page of the print server.
remediation: In cupsd.conf, add `AuthType Default` and `Require user @SYSTEM` to `<Location /admin>`.
cwe: [CWE-306]
references: ['https://www.cups.org/doc/man-cupsd.conf.html']
ports: [631]
tested_with: CUPS
http:
  paths: [/admin]
  product: (?-i:CUPS)
  fallback_host: localhost
  match: ['(?i)<title>Administration - CUPS']
