id: memcached-udp
name: memcached over UDP
severity: medium
description: >-
  The cache answers UDP requests without authentication. It can amplify denial-of-service attacks.
remediation: Start memcached with `-U 0`, and block UDP port 11211 at the edge of the network.
cwe: [CWE-406]
references: ['https://www.cisa.gov/news-events/alerts/2014/01/17/udp-based-amplification-attacks']
client: nmap -Pn -sU -p {{port}} --script +memcached-info {{address}}
ports: [11211]
tested_with: memcached
udp:
  send: 'RL\0\0\0\x01\0\0version\r\n'
  expect: '^RL.{6}(?P<evidence>VERSION \S+)'
