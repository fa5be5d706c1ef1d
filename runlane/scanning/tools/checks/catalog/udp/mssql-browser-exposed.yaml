id: mssql-browser-exposed
name: SQL Server Browser
severity: low
description: >-
  The service lists database instances and their versions. It can amplify denial-of-service attacks.
remediation: Disable the service, or block the port at the edge of the network.
cwe: [CWE-406]
ports: [1434]
udp:
  send: '\x03'
  expect: '^\x05..ServerName;'
