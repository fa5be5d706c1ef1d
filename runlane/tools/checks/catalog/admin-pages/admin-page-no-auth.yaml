id: admin-page-no-auth
name: Administration page without a login
severity: low
description: >-
  A page that looks like a control panel or status page opens without a login. The product is not verified.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
tested_with: nginx
http:
  paths: [/, /admin/]
  absent: '(?i)password|(log|sign)[ -]?[io]n\b|Supervisor Status|for HAProxy'
  match:
    - '(?i)<title>(?P<evidence>[^<]{0,60}\b(admin|administration|dashboard|console|control panel|manager|monitor|status|statistics)\b[^<]{0,60})<'
    - '(?i)<(table|form|button)'
