id: nbd-no-auth
name: Network block device without authentication
severity: high
description: Anyone who reaches the service can list the exported disks, and by default read them.
remediation: >-
  Require TLS client certificates with `force_tls` and `cacertfile`, or restrict the clients with `authfile`.
cwe: [CWE-306]
references: ['https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md']
client: nbdinfo --list nbd://{{endpoint}}
ports: [10809]
services: [nbd]
tested_with: nbd-server
# NBD_OPT_LIST.
tcp:
  - expect: '^NBDMAGICIHAVEOPT'
  - send: '\0\0\0\x01IHAVEOPT\0\0\0\x03\0\0\0\0'
    expect: '\x65\xa9\0\0\0\x03\0\0\0\x02'
    denied: '\x65\xa9\0\0\0\x03(\x80\0\0[\x01\x02\x05]|\0\0\0\x01)'
