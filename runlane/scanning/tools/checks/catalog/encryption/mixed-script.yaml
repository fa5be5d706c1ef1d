id: mixed-script
name: Script loaded over HTTP by an HTTPS page
severity: low
description: >-
  Browsers block the script. In those that do not, anyone on the network can replace it.
remediation: >-
  Change the script's `src` to an `https://` URL.
cwe: [CWE-319]
references: ['https://developer.mozilla.org/en-US/docs/Web/Security/Mixed_content']
tested_with: nginx
http:
  applies_to: pages
  detector: mixed
