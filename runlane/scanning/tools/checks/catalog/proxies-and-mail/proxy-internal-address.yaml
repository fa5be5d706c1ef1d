id: proxy-internal-address
name: Internal address in a redirect
severity: info
description: A redirect reveals the private address of a server behind the proxy.
remediation: >-
  Pass the public name to the backend with `proxy_set_header Host $host`, or rewrite it with `proxy_redirect`.
cwe: [CWE-200]
references: ['https://nginx.org/en/docs/http/ngx_http_proxy_module.html#proxy_redirect']
tested_with: nginx
http:
  applies_to: pages
  names_only: true
  status: [301, 302, 303, 307, 308]
  match_headers: '(?m)^location: https?://(?P<evidence>(10\.\d+|192\.168|172\.(1[6-9]|2\d|3[01]))\.\d+\.\d+)[:/\n]'
