id: stomp-no-auth
name: STOMP broker without authentication
severity: high
description: Anyone who reaches the service can read and publish messages.
remediation: >-
  Require a login in CONNECT frames. In ActiveMQ, add `jaasAuthenticationPlugin`. In RabbitMQ, remove
  `stomp.default_user`.
cwe: [CWE-306]
references: ['https://stomp.github.io/stomp-specification-1.2.html']
ports: [61613]
services: [stomp]
tested_with: ActiveMQ
tcp:
  - send: 'CONNECT\naccept-version:1.0,1.2\nhost:/\n\n\0'
    expect: '^CONNECTED\r?\n'
    denied: '(?i)^ERROR\n.*(message:[^\n]*(auth|password|credential)|Missing login|Access refused)'
