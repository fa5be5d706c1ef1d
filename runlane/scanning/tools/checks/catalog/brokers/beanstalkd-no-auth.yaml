id: beanstalkd-no-auth
name: beanstalkd without authentication
severity: high
description: Anyone who reaches the service can read, add and delete jobs.
remediation: >-
  The protocol has no authentication. Bind the service to loopback, or admit only its clients in a firewall.
cwe: [CWE-306]
ports: [11300]
services: [beanstalkd]
tested_with: beanstalkd
tcp:
  - send: 'stats\r\n'
    expect: '^OK \d+\r\n---.*current-jobs'
