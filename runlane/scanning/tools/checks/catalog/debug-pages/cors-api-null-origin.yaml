id: cors-api-null-origin
name: API allows the null origin with credentials
severity: low
description: >-
  Any site can get the origin `null` from a sandboxed frame, and read this API's responses with a visitor's
  cookies.
remediation: >-
  Never send `Access-Control-Allow-Origin: null`. Remove it from the list of trusted origins.
cwe: [CWE-942]
references: ['https://developer.mozilla.org/en-US/docs/Web/HTTP/CORS']
tested_with: nginx
http:
  applies_to: endpoints
  headers:
    Origin: 'null'
  status: [200, 401]
  match_headers: 'allow-origin: null\n.*allow-credentials: true|allow-credentials: true.*allow-origin: null\n'
