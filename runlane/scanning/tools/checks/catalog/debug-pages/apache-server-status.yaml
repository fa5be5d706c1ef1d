id: apache-server-status
name: Apache server-status page
severity: medium
description: The page shows other visitors' addresses and requests.
remediation: Allow the page only from loopback, or remove it.
cwe: [CWE-200]
nmap: [http-apache-server-status]
nuclei: [apache-server-status]
tested_with: Apache
http:
  paths: [/server-status]
  match: ['<h1>Apache Server Status for']
