id: redis-default-login
name: Redis default password
severity: critical
description: The server accepts the example password from redis.conf.
remediation: Change the password, or delete the account.
cwe: [CWE-1392]
ports: [6379]
services: [redis]
default_login: true
tested_with: Redis
tcp:
  - send: 'AUTH foobared\r\n'
    expect: '^\+OK\r\n'
    denied: '^-(WRONGPASS|DENIED|ERR (invalid|AUTH|Client))'
