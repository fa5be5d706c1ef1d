id: netbios-exposed
name: NetBIOS name service
severity: low
description: The service reveals host and domain names. It can amplify denial-of-service attacks.
remediation: Disable the service, or block the port at the edge of the network.
cwe: [CWE-406]
ports: [137]
tested_with: Samba
# A node status request.
udp:
  send: 'RL\0\0\0\x01\0\0\0\0\0\0 CKAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA\0\0!\0\x01'
  expect: '^RL\x84\0'
