id: java-rmi-exposed
name: Java RMI or JMX endpoint
severity: low
description: RMI endpoints deserialize data from the network, and JMX without a password runs any code.
remediation: Bind the endpoint to loopback, or require TLS client certificates.
cwe: [CWE-668]
ports: [1099, 9010]
services: [java-rmi]
tested_with: Java
tcp:
  - send: 'JRMI\0\x02K'
    expect: '^N\0.[\d.:a-f]+\0\0'
