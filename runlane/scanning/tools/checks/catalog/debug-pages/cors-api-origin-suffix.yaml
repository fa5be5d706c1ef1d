id: cors-api-origin-suffix
name: API allows origins that end like its domain
severity: medium
description: >-
  A site such as `attackerexample.com` can read this API's responses with a visitor's cookies.
remediation: >-
  Compare the whole `Origin` with a list. In a regular expression, require `\.` before the domain.
cwe: [CWE-942]
references: ['https://developer.mozilla.org/en-US/docs/Web/HTTP/CORS']
tested_with: nginx
http:
  applies_to: endpoints
  names_only: true
  headers:
    Origin: 'https://runlane{{domain}}'
  status: [200, 401]
  match_headers: 'allow-origin: https://runlane[\w.-]+\n.*allow-credentials: true|allow-credentials: true.*allow-origin: https://runlane[\w.-]+\n'
