id: nats-no-auth
name: NATS without authentication
severity: high
description: Anyone who reaches the service can read and publish all messages.
remediation: Add an `authorization` block to the configuration.
cwe: [CWE-306]
ports: [4222]
services: [nats]
tested_with: NATS
tcp:
  - expect: '^INFO \{'
  - send: 'CONNECT {"verbose":false}\r\nPING\r\n'
    expect: PONG
    denied: '-ERR ''Auth'
