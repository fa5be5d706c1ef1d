id: ipmi-exposed
name: IPMI controller
severity: high
description: IPMI 2.0 gives password hashes to anyone who asks, and controls the hardware.
remediation: >-
  Move the controller to a management network, or turn off IPMI over LAN with `ipmitool lan set 1 access off`.
  Change its passwords.
cwe: [CWE-668]
references:
  - https://www.cisa.gov/news-events/alerts/2013/07/26/risks-using-intelligent-platform-management-interface-ipmi
client: nmap -Pn -sU -p {{port}} --script +ipmi-version {{address}}
ports: [623]
tested_with: OpenIPMI
# Get Channel Authentication Capabilities.
udp:
  send: '\x06\0\xff\x07\0\0\0\0\0\0\0\0\0\x09 \x18\xc8\x81\08\x8e\x04\xb5'
  expect: '^\x06\0\xff\x07.{10}\x81\x1c'
