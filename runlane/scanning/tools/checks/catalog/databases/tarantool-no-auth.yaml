id: tarantool-no-auth
name: Tarantool console without authentication
severity: critical
description: Anyone who reaches the service can run Lua code in the database.
remediation: Let the console listen on a Unix socket.
cwe: [CWE-306]
ports: [3301, 3313]
services: [tarantool]
tested_with: Tarantool
tcp:
  - expect: '^Tarantool \S+ \(Lua console\)'
    denied: '^Tarantool \S+ \(Binary\)'
