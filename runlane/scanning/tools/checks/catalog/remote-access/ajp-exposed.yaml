id: ajp-exposed
name: AJP connector
severity: low
description: >-
  AJP trusts its client to state who the user is. Without a secret, it exposes the application and its
  files.
remediation: Bind the connector to loopback and set its `secret`.
cwe: [CWE-668]
ports: [8009]
services: [ajp13]
tested_with: Tomcat
# CPing and CPong.
tcp:
  - send: '\x12\x34\0\x01\x0a'
    expect: '^AB\0\x01\x09'
