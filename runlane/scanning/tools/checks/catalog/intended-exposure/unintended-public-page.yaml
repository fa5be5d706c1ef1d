id: unintended-public-page
name: Site opens without the intended login
severity: high
description: The declared exposure of this host requires a login, and these pages are not among its public paths.
remediation: >-
  Require a login for every path, in the application or in its proxy, as with nginx's `auth_request`. If a page
  is meant to be public, add its path to the declaration.
cwe: [CWE-306]
references: ['https://nginx.org/en/docs/http/ngx_http_auth_request_module.html']
tested_with: nginx
http: {applies_to: pages, detector: login}
