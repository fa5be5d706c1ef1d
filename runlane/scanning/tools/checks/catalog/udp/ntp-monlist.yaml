id: ntp-monlist
name: NTP monlist
severity: medium
description: The server lists its recent clients. It can amplify denial-of-service attacks.
remediation: Upgrade ntpd to 4.2.8 or later, or set `disable monitor` in ntp.conf.
cwe: [CWE-406]
references: ['https://nvd.nist.gov/vuln/detail/CVE-2013-5211']
client: ntpdc -n -c monlist {{address}}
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
