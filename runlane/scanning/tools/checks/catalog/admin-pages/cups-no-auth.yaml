id: cups-no-auth
name: CUPS administration without authentication
severity: medium
description: Anyone who reaches the service can open the administration page of the print server.
remediation: Restrict <Location /admin> in cupsd.conf.
cwe: [CWE-306]
ports: [631]
tested_with: CUPS
http:
  paths: [/admin]
  product: cups
  headers:
    Host: localhost
  match: ['(?i)<title>Administration - CUPS']
