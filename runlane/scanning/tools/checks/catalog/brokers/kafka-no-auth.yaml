id: kafka-no-auth
name: Kafka without authentication
severity: high
description: >-
  Anyone who reaches the service can query the cluster, and by default read and publish to every topic.
remediation: Replace each `PLAINTEXT` listener with `SASL_SSL`, or with `SSL` and `ssl.client.auth=required`.
cwe: [CWE-306]
references: ['https://kafka.apache.org/documentation/#security']
client: kcat -L -b {{endpoint}}
ports: [9092]
services: [kafka]
tested_with: Kafka
# A Metadata request for no topics. A listener with SASL disconnects.
tcp:
  - send: '\0\0\0\x0f\0\x03\0\x04RLNE\0\0\0\0\0\0\0'
    expect: '^\0...RLNE.{4}\0\0'
    denied: '^$'
# ApiVersions is answered before a login.
control:
  send: '\0\0\0\x0a\0\x12\0\0RLNE\0\0'
  expect: '^\0...RLNE\0\0'
