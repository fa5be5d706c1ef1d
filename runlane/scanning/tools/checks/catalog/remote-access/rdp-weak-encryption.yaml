id: rdp-weak-encryption
name: RDP without TLS
severity: medium
description: The server accepts the legacy RDP security layer, whose sessions can be intercepted.
remediation: Set `SecurityLayer` to 2 in the registry key of RDP-Tcp, or `security_layer=tls` in xrdp.ini.
cwe: [CWE-327]
references: ['https://learn.microsoft.com/en-us/windows/client-management/mdm/policy-csp-admx-terminalserver']
client: nmap -Pn -p {{port}} --script +rdp-enum-encryption {{address}}
ports: [3389]
services: [ms-wbt-server]
tested_with: xrdp
# A connection request that offers only standard RDP security.
tcp:
  - send: '\x03\0\0\x13\x0e\xe0\0\0\0\0\0\x01\0\x08\0\0\0\0\0'
    expect: '^\x03\0\0(\x0b.\xd0|\x13.\xd0.{5}\x02...\0)'
    denied: '^\x03\0\0\x13.\xd0.{5}(\x03|\x02...[^\0])'
