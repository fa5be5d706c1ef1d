id: apache-server-info
name: Apache server-info page
severity: medium
description: The page shows the server's whole configuration.
remediation: Allow the page only from loopback, or remove it.
cwe: [CWE-200]
tested_with: Apache
http:
  paths: [/server-info]
  match: ['>Apache Server Information</h1>']
