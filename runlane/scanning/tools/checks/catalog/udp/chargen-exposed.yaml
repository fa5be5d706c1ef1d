id: chargen-exposed
name: Character generator (chargen)
severity: medium
description: The service answers any datagram with text. It can amplify denial-of-service attacks.
remediation: Disable the service, or block the port at the edge of the network.
cwe: [CWE-406]
ports: [19]
tested_with: xinetd
udp:
  send: '\n'
  expect: 'ABCDEFGH|abcdefgh|01234567'
