id: x11-no-auth
name: X11 display without authentication
severity: critical
description: Anyone who reaches the service can capture the screen and send keystrokes.
remediation: Start the X server with `-nolisten tcp` and without `-ac`, and run `xhost -`.
cwe: [CWE-306]
references: ['https://www.x.org/releases/current/doc/man/man7/Xsecurity.7.xhtml']
client: nmap -Pn -p {{port}} --script +x11-access {{address}}
ports: [6000, 6001, 6002, 6099]
services: [x11]
nmap: [x11-access]
tested_with: TigerVNC
tcp:
  - send: 'l\0\x0b\0\0\0\0\0\0\0\0\0'
    expect: '^\x01.\x0b\0'
    denied: '^[\0\x02].\x0b\0'
