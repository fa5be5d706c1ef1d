id: lighttpd-status
name: lighttpd status page
severity: medium
description: The page shows other visitors' requests or the server's modules.
remediation: Allow the page only from loopback, or remove it.
cwe: [CWE-200]
tested_with: lighttpd
http:
  paths: [/server-status, /server-config]
  match:
    - '<h1>Server-Status|<th[^>]*>Server-Features'
