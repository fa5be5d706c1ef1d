id: dns-internal-address
name: Internal address in DNS
severity: info
description: >-
  The name has a private address outside the scan's allowed networks. In public DNS, this reveals the layout of
  an internal network.
remediation: Move the `A` or `AAAA` record to a zone or view that only internal resolvers serve.
cwe: [CWE-200]
references: ['https://www.rfc-editor.org/rfc/rfc1918#section-5']
tested_with: NSD
detector: dns
