id: gearman-no-auth
name: Gearman without authentication
severity: high
description: Anyone who reaches the service can submit jobs and take those of others.
remediation: >-
  The protocol has no authentication. Bind the service to loopback, or admit only its clients in a firewall.
cwe: [CWE-306]
ports: [4730]
services: [gearman]
tested_with: Gearman
tcp:
  - send: 'workers\n'
    expect: '^\d+ \S+ \S+ :.*\n\.\r?\n'
