id: coap-no-auth
name: CoAP without authentication
severity: medium
description: The device lists its resources to anyone. It can amplify denial-of-service attacks.
remediation: Serve only `coaps` (DTLS, port 5684), and block UDP port 5683 at the edge of the network.
cwe: [CWE-306]
references: ['https://www.rfc-editor.org/rfc/rfc7252#section-9']
client: coap-client -m get coap://{{endpoint}}/.well-known/core
ports: [5683]
tested_with: libcoap
udp:
  send: '@\x01RL\xbb.well-known\x04core'
  expect: '^\x60\x45RL'
  denied: '^\x60[\x80-\x8f]RL'
