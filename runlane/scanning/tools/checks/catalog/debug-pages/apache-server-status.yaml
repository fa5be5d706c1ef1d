id: apache-server-status
name: Apache server-status page
severity: medium
description: The page shows other visitors' addresses and requests.
remediation: >-
  Add `Require local` to `<Location /server-status>`. If a proxy runs on the same host, deny the path there
  too.
cwe: [CWE-200]
references: ['https://httpd.apache.org/docs/current/mod/mod_status.html']
nmap: [http-apache-server-status]
nuclei: [apache-server-status]
tested_with: Apache
http:
  paths: [/server-status]
  also_at: 'html$'
  match: ['<h1>Apache Server Status for']
