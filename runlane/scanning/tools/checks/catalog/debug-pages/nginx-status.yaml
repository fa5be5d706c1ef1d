id: nginx-status
name: nginx status page
severity: info
description: The page shows the server's load.
remediation: Add `allow 127.0.0.1; deny all;` to the location that has `stub_status`.
cwe: [CWE-200]
references: ['https://nginx.org/en/docs/http/ngx_http_stub_status_module.html']
nuclei: [nginx-status]
tested_with: nginx
http:
  paths: [/nginx_status, /stub_status, /status]
  also_at: 'text/plain$'
  match: ['^Active connections: \d+']
