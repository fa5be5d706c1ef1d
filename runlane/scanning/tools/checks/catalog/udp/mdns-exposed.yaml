id: mdns-exposed
name: Multicast DNS answers unicast queries
severity: low
description: The host lists its services. It can amplify denial-of-service attacks.
remediation: >-
  Stop `avahi-daemon` or limit its `allow-interfaces`, and block UDP port 5353 at the edge of the network.
cwe: [CWE-406]
references: ['https://www.rfc-editor.org/rfc/rfc6762#section-5.5']
client: dig @{{address}} -p {{port}} _services._dns-sd._udp.local PTR
ports: [5353]
tested_with: Avahi
udp:
  send: 'RL\0\0\0\x01\0\0\0\0\0\0\x09_services\x07_dns-sd\x04_udp\x05local\0\0\x0c\0\x01'
  expect: '^RL\x84\0..\0[^\0]'
  denied: '^RL[\x80-\x87][^\x02\x82]'
