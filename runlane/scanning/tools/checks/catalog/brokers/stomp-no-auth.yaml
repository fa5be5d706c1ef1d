id: stomp-no-auth
name: STOMP broker without authentication
severity: high
description: Anyone who reaches the service can read and publish messages.
remediation: Enable the broker's authentication plugin.
cwe: [CWE-306]
ports: [61613]
services: [stomp]
tested_with: ActiveMQ
tcp:
  - send: 'CONNECT\naccept-version:1.0,1.2\nhost:/\n\n\0'
    expect: '^CONNECTED\r?\n'
    denied: '^ERROR\n'
