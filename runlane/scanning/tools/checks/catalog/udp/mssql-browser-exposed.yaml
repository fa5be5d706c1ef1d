id: mssql-browser-exposed
name: SQL Server Browser
severity: low
description: >-
  The service lists database instances and their versions. It can amplify denial-of-service attacks.
remediation: Give each instance a fixed port and disable the service `SQLBrowser`, or block UDP port 1434.
cwe: [CWE-406]
references: ['https://learn.microsoft.com/en-us/sql/tools/configuration-manager/sql-server-browser-service']
client: tsql -L -H {{address}}
ports: [1434]
udp:
  send: '\x03'
  expect: '^\x05..ServerName;'
