id: ntp-control-queries
name: NTP answers control queries
severity: low
description: The server reveals its version and peers (mode 6). It can amplify denial-of-service attacks.
remediation: Add `noquery` to the `restrict default` lines in ntp.conf.
cwe: [CWE-406]
references: ['https://www.rfc-editor.org/rfc/rfc8633#section-3.4']
client: ntpq -c readvar {{address}}
ports: [123]
tested_with: NTPsec
udp:
  send: '\x16\x02\0\x01\0\0\0\0\0\0\0\0'
  expect: '^[\x16\x56\x96\xd6](?P<evidence>[\x82\xa2])'
  denied: '^.\xc2'
# An ordinary time request.
control:
  send: '#\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0RUNLANE1'
  expect: '^.{24}RUNLANE1'
