id: activemq-no-auth
name: ActiveMQ OpenWire without authentication
severity: high
description: Anyone who reaches the service can read and publish messages.
remediation: >-
  Add `simpleAuthenticationPlugin` or `jaasAuthenticationPlugin` to activemq.xml, without anonymous access.
cwe: [CWE-306]
references: ['https://activemq.apache.org/components/classic/documentation/security']
client: activemq browse --amqurl tcp://{{endpoint}} TEST
ports: [61616]
services: [activemq]
tested_with: ActiveMQ
# WireFormatInfo for version 1, then ConnectionInfo without a user.
tcp:
  - expect: '^.{2,4}\x01ActiveMQ'
  - send: '\0\0\0\x16\x01ActiveMQ\0\0\0\x01\x01\0\0\0\x04\0\0\0\0\0\0\0!\x03\0\0\0\x01\x01\x01x\x01\0\x07runlane\x01\0\x07runlane\0\0\0\0\0'
    expect: '\0\0\0\x0a\x1e.{5}\0\0\0\x01'
    denied: SecurityException
