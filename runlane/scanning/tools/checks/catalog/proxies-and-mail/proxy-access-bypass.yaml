id: proxy-access-bypass
name: Access rule that can be bypassed
severity: high
description: >-
  The URL is denied, but the same page is served under another spelling of its path, or to a client that
  forges its address.
remediation: >-
  Enforce access in the application, or let the proxy forward only listed paths. Have the proxy overwrite
  `X-Forwarded-For` and `X-Real-IP`.
cwe: [CWE-436]
references: ['https://cwe.mitre.org/data/definitions/436.html']
tested_with: nginx
http:
  applies_to: pages
  detector: bypass
