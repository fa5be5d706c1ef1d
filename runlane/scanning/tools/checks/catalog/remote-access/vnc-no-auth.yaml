id: vnc-no-auth
name: VNC without authentication
severity: critical
description: Anyone who reaches the service can see and control the desktop.
remediation: >-
  Set a password with `vncpasswd`, remove `None` from `SecurityTypes`, and tunnel the connection through SSH
  or a VPN.
cwe: [CWE-306]
references: ['https://www.rfc-editor.org/rfc/rfc6143#section-7.2']
client: nmap -Pn -p {{port}} --script +vnc-info {{address}}
ports: [5900, 5901, 5902, 5903]
services: [vnc]
tested_with: TigerVNC
# Security type 1 is "None". No session is started.
tcp:
  - expect: '^RFB \d{3}\.\d{3}'
  - send: 'RFB 003.008\n'
    expect: '^\0\0\0\x01|^[\x01-\x10][^\0]{0,15}\x01'
    denied: '^\0\0\0\x02|^[\x01-\x10][^\0]'
nmap: [vnc-info]
