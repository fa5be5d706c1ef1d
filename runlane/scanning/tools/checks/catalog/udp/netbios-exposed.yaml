id: netbios-exposed
name: NetBIOS name service
severity: low
description: The service reveals host and domain names. It can amplify denial-of-service attacks.
remediation: Turn off NetBIOS over TCP/IP, in Samba with `disable netbios = yes`, or block UDP port 137.
cwe: [CWE-406]
references: ['https://www.cisa.gov/news-events/alerts/2014/01/17/udp-based-amplification-attacks']
client: nmblookup -A {{address}}
ports: [137]
tested_with: Samba
# A node status request.
udp:
  send: 'RL\0\0\0\x01\0\0\0\0\0\0 CKAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA\0\0!\0\x01'
  expect: '^RL\x84\0'
