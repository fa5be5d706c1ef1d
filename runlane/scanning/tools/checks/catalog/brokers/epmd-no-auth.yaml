id: epmd-no-auth
name: Erlang port mapper without authentication
severity: low
description: Anyone who reaches the service can list the Erlang nodes, which only a cookie protects.
remediation: >-
  Set `ERL_EPMD_ADDRESS` to a private address, and admit only the cluster's nodes to this port and to the
  nodes' own ports.
cwe: [CWE-306]
references: ['https://www.erlang.org/doc/man/epmd.html']
client: nmap -Pn -p {{port}} --script +epmd-info {{address}}
ports: [4369]
services: [epmd]
nmap: [epmd-info]
tested_with: RabbitMQ
tcp:
  - send: '\0\x01n'
    expect: '^\0\0..(?P<evidence>name \S+ at port \d+)'
