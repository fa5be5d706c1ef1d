id: epmd-no-auth
name: Erlang port mapper without authentication
severity: low
description: Anyone who reaches the service can list the Erlang nodes, which only a cookie protects.
remediation: >-
  The protocol has no authentication. Bind the service to loopback, or admit only its clients in a firewall.
cwe: [CWE-306]
ports: [4369]
services: [epmd]
nmap: [epmd-info]
tested_with: RabbitMQ
tcp:
  - send: '\0\x01n'
    expect: '^\0\0..(?P<evidence>name \S+ at port \d+)'
