id: dkim-testing
name: DKIM key in testing mode
severity: info
description: The key's record tells receivers to treat signed mail like unsigned mail.
remediation: Remove the flag `y` from the tag `t=` in the selector's TXT record.
cwe: [CWE-290]
references: ['https://www.rfc-editor.org/rfc/rfc6376#section-3.6.1']
tested_with: NSD
detector: dns
