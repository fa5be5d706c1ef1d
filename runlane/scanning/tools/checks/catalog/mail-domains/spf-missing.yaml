id: spf-missing
name: Missing or neutral SPF policy
severity: low
description: >-
  The domain has no SPF record, or one that takes no position on unlisted servers. Receivers cannot tell which
  servers may send its mail.
remediation: >-
  Publish one TXT record that lists your senders and ends in -all or ~all. A domain that sends no mail needs
  `v=spf1 -all`.
cwe: [CWE-290]
references: ['https://www.rfc-editor.org/rfc/rfc7208#section-4.7']
tested_with: NSD
detector: dns
