id: redis-no-auth
name: Redis or Valkey without a password
severity: critical
description: >-
  The server accepts commands without authentication, which by default allows full access to its data.
remediation: Require a password with `requirepass` or an ACL, and restrict network access to the port.
cwe: [CWE-306]
references: ['https://valkey.io/topics/security/']
ports: [6379, 6380, 26379]
services: [redis]
nmap: [redis-info]
nuclei: [exposed-redis]
tested_with: Redis
tcp:
  - send: 'PING\r\n'
    expect: '^(?P<evidence>\+PONG)\r\n'
    denied: '^-(NOAUTH|DENIED|NOPERM|ERR operation not permitted)'
