id: mta-sts-missing
name: No MTA-STS policy
severity: info
description: >-
  Senders fall back to plain text if someone on the network interferes with TLS to the domain's mail servers.
  DANE, which also prevents that, is not checked.
remediation: >-
  Serve a policy at `/.well-known/mta-sts.txt` on the subdomain mta-sts, and announce it in a TXT record at
  `_mta-sts`.
cwe: [CWE-319]
references: ['https://www.rfc-editor.org/rfc/rfc8461#section-3']
tested_with: NSD
detector: dns
