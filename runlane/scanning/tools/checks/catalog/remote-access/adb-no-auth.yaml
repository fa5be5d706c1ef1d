id: adb-no-auth
name: Android Debug Bridge without authentication
severity: critical
description: Anyone who reaches the service can open a shell on the device.
remediation: Turn off debugging over the network, such as with `adb usb`, and unset `persist.adb.tcp.port`.
cwe: [CWE-306]
references: ['https://developer.android.com/tools/adb']
client: adb connect {{endpoint}}
ports: [5555]
services: [adb]
tcp:
  - send: 'CNXN\0\0\0\x01\0\x10\0\0\x07\0\0\02\x02\0\0\xbc\xb1\xa7\xb1host::\0'
    expect: '^CNXN.*device:'
    denied: '^(AUTH|STLS)'
