id: cors-api-any-origin
name: API allows any origin with credentials
severity: medium
description: Any site can read this API's responses with a visitor's cookies.
remediation: >-
  Compare `Origin` with a list of trusted origins before you copy it into `Access-Control-Allow-Origin`. In
  nginx, use a `map` instead of `$http_origin`.
cwe: [CWE-942]
references: ['https://developer.mozilla.org/en-US/docs/Web/HTTP/CORS']
tested_with: nginx
http:
  applies_to: endpoints
  headers:
    Origin: 'https://runlane.invalid'
  status: [200, 401]
  match_headers: 'allow-origin: https://runlane\.invalid\n.*allow-credentials: true|allow-credentials: true.*allow-origin: https://runlane\.invalid\n'
