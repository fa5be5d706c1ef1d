id: haproxy-socket-no-auth
name: HAProxy runtime API without authentication
severity: high
description: >-
  Anyone who reaches the service can inspect the proxy, and at a higher level redirect its traffic.
remediation: Use a Unix socket for `stats socket`.
cwe: [CWE-306]
ports: [9999]
services: [haproxy]
tested_with: HAProxy
tcp:
  - send: 'show info\n'
    expect: '^Name: HAProxy'
