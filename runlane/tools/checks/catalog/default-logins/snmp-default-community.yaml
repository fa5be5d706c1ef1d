id: snmp-default-community
name: SNMP default community
severity: high
description: The agent accepts the community public or private, which reveals the device's configuration.
remediation: Use SNMP version 3, or at least a secret community.
cwe: [CWE-1392]
ports: [161]
default_login: true
values: ['0&\x02\x01\x01\x04\x06public', '0&\x02\x01\0\x04\x06public', '0\x27\x02\x01\x01\x04\x07private']
tested_with: Net-SNMP
# A GetRequest for sysDescr. Each value is a header with the version and community.
udp:
  send: '{{value}}\xa0\x19\x02\x01\x01\x02\x01\0\x02\x01\00\x0e0\x0c\x06\x08+\x06\x01\x02\x01\x01\x01\0\x05\0'
  expect: '^\x30.*(public|private)\xa2'
