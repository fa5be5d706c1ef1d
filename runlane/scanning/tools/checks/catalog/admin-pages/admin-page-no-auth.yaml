id: admin-page-no-auth
name: Administration page without a login
severity: low
description: >-
  A page that looks like a control panel or status page opens without a login. The product is not verified.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
tested_with: nginx
possible: true
http:
  paths: [/, /admin/]
  # Pages that describe themselves to search engines are meant to be public.
  absent: '(?i)password|(log|sign)[ -]?[io]n\b|<meta[^>]*(og:|generator)|rel=.?canonical'
  match:
    - '(?i)<title>(?P<evidence>([^<]{0,60}\W)?(admin|administration|dashboard|console|control panel|monitor)( (panel|area|page))?\s*([^\w\s<][^<]{0,60})?)<'
    - '(?i)<(table|form)'
