id: cors-api-origin-prefix
name: API allows origins that begin with its name
severity: medium
description: >-
  A site such as `api.example.com.attacker.net` can read this API's responses with a visitor's cookies.
remediation: >-
  Compare the whole `Origin` with a list. End a regular expression with `$`.
cwe: [CWE-942]
references: ['https://developer.mozilla.org/en-US/docs/Web/HTTP/CORS']
tested_with: nginx
http:
  applies_to: endpoints
  names_only: true
  headers:
    Origin: 'https://{{host}}.runlane.invalid'
  status: [200, 401]
  match_headers: 'allow-origin: https://[\w.-]+\.runlane\.invalid\n.*allow-credentials: true|allow-credentials: true.*allow-origin: https://[\w.-]+\.runlane\.invalid\n'
