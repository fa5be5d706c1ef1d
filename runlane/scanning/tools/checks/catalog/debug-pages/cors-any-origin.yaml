id: cors-any-origin
name: CORS with credentials for any origin
severity: low
description: Any site can read this site's responses with a visitor's cookies.
remediation: Allow only a list of trusted origins.
cwe: [CWE-942]
tested_with: nginx
http:
  paths: [/]
  headers:
    Origin: 'https://runlane.invalid'
  match_headers: 'allow-origin: https://runlane\.invalid\n.*allow-credentials: true|allow-credentials: true.*allow-origin: https://runlane\.invalid\n'
