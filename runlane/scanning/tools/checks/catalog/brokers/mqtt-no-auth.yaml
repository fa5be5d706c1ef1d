id: mqtt-no-auth
name: MQTT broker without authentication
severity: high
description: Anyone who reaches the service can connect, and by default read and publish all messages.
remediation: Disable anonymous clients. In Mosquitto, set `allow_anonymous false`.
cwe: [CWE-306]
references: ['https://mosquitto.org/documentation/authentication-methods/']
client: mosquitto_sub -d -h {{address}} -p {{port}} -t test -W 3
ports: [1883, 8883]
services: [mqtt]
nmap: [mqtt-subscribe]
tested_with: Mosquitto
# CONNECT with a clean session.
tcp:
  - send: '\x10\x13\0\x04MQTT\x04\x02\0\x0a\0\x07runlane'
    expect: '^\x20\x02.\0'
    denied: '^\x20\x02.[\x04\x05]|^$'
