id: snmp-default-community
name: SNMP default community
severity: high
description: The agent accepts the community public or private, which reveals the device's configuration.
remediation: >-
  Use SNMP version 3. In Net-SNMP, replace the `rocommunity` and `rwcommunity` lines with `createUser` and
  `rouser`.
cwe: [CWE-1392]
references: ['http://www.net-snmp.org/docs/man/snmpd.conf.html']
client: snmpget -v 2c --defCommunity=$PASSWORD {{endpoint}} 1.3.6.1.2.1.1.1.0
ports: [161]
default_login: true
passwords: [public, private]
values: ['0&\x02\x01\x01\x04\x06public', '0&\x02\x01\0\x04\x06public', '0\x27\x02\x01\x01\x04\x07private']
tested_with: Net-SNMP
# A GetRequest for sysDescr. Each value is a header with the version and community.
udp:
  send: '{{value}}\xa0\x19\x02\x01\x01\x02\x01\0\x02\x01\00\x0e0\x0c\x06\x08+\x06\x01\x02\x01\x01\x01\0\x05\0'
  expect: '^\x30.*(public|private)\xa2'
# SNMPv3 engine discovery, which needs no credentials (RFC 3414).
control:
  send: '\x30\x38\x02\x01\x03\x30\x0e\x02\x01\x01\x02\x03\0\xff\xe3\x04\x01\x04\x02\x01\x03\x04\x10\x30\x0e\x04\0\x02\x01\0\x02\x01\0\x04\0\x04\0\x04\0\x30\x11\x04\0\x04\0\xa0\x0b\x02\x01\x01\x02\x01\0\x02\x01\0\x30\0'
  expect: '^\x30.{1,3}\x02\x01\x03'
