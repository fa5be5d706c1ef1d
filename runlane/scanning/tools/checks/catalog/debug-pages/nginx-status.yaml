id: nginx-status
name: nginx status page
severity: low
description: The page shows the server's load.
remediation: Allow the page only from loopback, or remove it.
cwe: [CWE-200]
nuclei: [nginx-status]
tested_with: nginx
http:
  paths: [/nginx_status, /stub_status, /status]
  match: ['^Active connections: \d+']
