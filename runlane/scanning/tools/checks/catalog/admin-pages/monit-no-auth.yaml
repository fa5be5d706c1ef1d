id: monit-no-auth
name: Monit without authentication
severity: high
description: Anyone who reaches the service can see, stop and start services.
remediation: Add `allow USER:PASSWORD` to `set httpd`.
cwe: [CWE-306]
ports: [2812]
tested_with: Monit
http:
  paths: ['/_status?format=xml']
  product: '\bmonit\b'
  format: file
  match: ['<monit[ >].*<server>']
