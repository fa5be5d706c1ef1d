id: rdp-no-nla
name: RDP without Network Level Authentication
severity: low
description: The server shows its login screen to clients that have not authenticated.
remediation: >-
  Set `UserAuthentication` to 1 in the registry key of RDP-Tcp. xrdp lacks Network Level Authentication, so
  allow it only through a VPN.
cwe: [CWE-287]
references:
  - https://learn.microsoft.com/en-us/windows-server/remote/remote-desktop-services/clients/remote-desktop-allow-access
client: nmap -Pn -p {{port}} --script +rdp-enum-encryption {{address}}
ports: [3389]
services: [ms-wbt-server]
tested_with: xrdp
# A connection request that offers only TLS.
tcp:
  - send: '\x03\0\0\x13\x0e\xe0\0\0\0\0\0\x01\0\x08\0\x01\0\0\0'
    expect: '^\x03\0\0(\x0b.\xd0|\x13.\xd0.{5}\x02)'
    denied: '^\x03\0\0\x13.\xd0.{5}\x03'
