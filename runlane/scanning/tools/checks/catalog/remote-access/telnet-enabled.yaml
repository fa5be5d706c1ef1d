id: telnet-enabled
name: Telnet service
severity: medium
description: Telnet sends passwords and sessions without encryption.
remediation: Disable Telnet and use SSH.
cwe: [CWE-319]
ports: [23, 2323]
services: [telnet]
tested_with: BusyBox telnetd, GNU telnetd
tcp:
  - expect: '^\xff[\xfb-\xfe]|(?i)(login|username): ?\s*$'
