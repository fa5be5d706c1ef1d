id: tftp-exposed
name: TFTP server without authentication
severity: medium
description: Anyone who knows a file name can download the file, such as a device configuration.
remediation: Disable the service, or block the port at the edge of the network.
cwe: [CWE-306]
ports: [69]
tested_with: tftp-hpa
udp:
  send: '\0\x01runlane-not-found\0octet\0'
  expect: '^\0(\x03\0\x01|\x05\0)'
