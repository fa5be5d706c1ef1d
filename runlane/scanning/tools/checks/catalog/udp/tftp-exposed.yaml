id: tftp-exposed
name: TFTP server without authentication
severity: medium
description: Anyone who knows a file name can download the file, such as a device configuration.
remediation: >-
  TFTP has no login. Bind it to the provisioning network, such as with `--address` in tftp-hpa, or stop it.
cwe: [CWE-306]
references: ['https://www.rfc-editor.org/rfc/rfc1350']
client: curl -m 15 tftp://{{endpoint}}/no-such-file
ports: [69]
tested_with: tftp-hpa
udp:
  send: '\0\x01runlane-not-found\0octet\0'
  expect: '^\0(\x03\0\x01|\x05\0)'
