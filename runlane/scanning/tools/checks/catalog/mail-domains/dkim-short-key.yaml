id: dkim-short-key
name: DKIM key below the recommended size
severity: info
description: A published RSA key has at least the required 1024 bits, but fewer than the recommended 2048.
remediation: At the next rotation, publish a 2048-bit key under a new selector, and delete the old `TXT` record.
cwe: [CWE-326]
references: ['https://www.rfc-editor.org/rfc/rfc8301#section-3.2']
tested_with: NSD
detector: dns
