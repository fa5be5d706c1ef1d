id: mdns-exposed
name: Multicast DNS answers unicast queries
severity: low
description: The host lists its services. It can amplify denial-of-service attacks.
remediation: Disable the service, or block the port at the edge of the network.
cwe: [CWE-406]
ports: [5353]
tested_with: Avahi
udp:
  send: 'RL\0\0\0\x01\0\0\0\0\0\0\x09_services\x07_dns-sd\x04_udp\x05local\0\0\x0c\0\x01'
  expect: '^RL\x84\0..\0[^\0]'
  denied: '^RL[\x80-\x87]'
