id: ntp-monlist
name: NTP monlist
severity: medium
description: The server lists its recent clients. It can amplify denial-of-service attacks.
remediation: Upgrade ntpd, or set `disable monitor`.
cwe: [CWE-406]
ports: [123]
nmap: [ntp-monlist]
udp:
  send: '\x17\0\x03*\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0'
  expect: '^[\x97\xd7].\x03\x2a\0'
  denied: '^\x97'
# An ordinary time request.
control:
  send: '#\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0RUNLANE1'
  expect: '^.{24}RUNLANE1'
