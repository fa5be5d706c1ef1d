id: mta-sts-not-enforced
name: MTA-STS policy that is unusable or not enforced
severity: info
description: >-
  The domain announces an MTA-STS policy, but senders cannot get it, or it is not enforced, or it omits a mail
  server.
remediation: >-
  Serve the policy with a valid certificate and without a redirect, with the mode `enforce` and an `mx` line
  for each mail server.
cwe: [CWE-319]
references: ['https://www.rfc-editor.org/rfc/rfc8461#section-3.2']
tested_with: NSD
detector: dns
