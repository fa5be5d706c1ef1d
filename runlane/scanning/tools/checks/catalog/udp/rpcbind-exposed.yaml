id: rpcbind-exposed
name: RPC port mapper (rpcbind)
severity: low
description: The service lists the host's RPC programs. It can amplify denial-of-service attacks.
remediation: >-
  Unless NFS 3 needs it, run `systemctl disable --now rpcbind.socket rpcbind`. Otherwise block port 111 at the
  edge of the network.
cwe: [CWE-406]
references: ['https://www.cisa.gov/news-events/alerts/2014/01/17/udp-based-amplification-attacks']
client: rpcinfo -T udp {{address}}
ports: [111]
tested_with: rpcbind
# The procedure DUMP.
udp:
  send: 'RLNE\0\0\0\0\0\0\0\x02\0\x01\x86\xa0\0\0\0\x02\0\0\0\x04\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0'
  expect: '^RLNE\0\0\0\x01\0{19}\x01'
  denied: '^RLNE\0\0\0\x01(\0\0\0\x01|\0{15}[\0-\x03])'
