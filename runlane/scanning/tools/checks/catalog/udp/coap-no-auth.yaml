id: coap-no-auth
name: CoAP without authentication
severity: medium
description: The device lists its resources to anyone. It can amplify denial-of-service attacks.
remediation: Require DTLS.
cwe: [CWE-306]
ports: [5683]
tested_with: libcoap
udp:
  send: '@\x01RL\xbb.well-known\x04core'
  expect: '^\x60\x45RL'
  denied: '^\x60[\x80-\x9f]RL'
