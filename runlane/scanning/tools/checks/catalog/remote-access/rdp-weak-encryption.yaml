id: rdp-weak-encryption
name: RDP without TLS
severity: medium
description: The server accepts the legacy RDP security layer, whose sessions can be intercepted.
remediation: Set the security layer to TLS.
cwe: [CWE-327]
ports: [3389]
services: [ms-wbt-server]
tested_with: xrdp
# A connection request that offers only standard RDP security.
tcp:
  - send: '\x03\0\0\x13\x0e\xe0\0\0\0\0\0\x01\0\x08\0\0\0\0\0'
    expect: '^\x03\0\0(\x0b.\xd0|\x13.\xd0.{5}\x02...\0)'
    denied: '^\x03\0\0\x13.\xd0.{5}(\x03|\x02...[^\0])'
