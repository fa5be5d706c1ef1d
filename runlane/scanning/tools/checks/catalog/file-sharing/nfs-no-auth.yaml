id: nfs-no-auth
name: NFS export without authentication
severity: high
description: Anyone who reaches the service can list the exported directories.
remediation: In `/etc/exports`, name the clients instead of `*`, remove `insecure`, and prefer `sec=krb5p`.
cwe: [CWE-306]
references: ['https://man7.org/linux/man-pages/man5/exports.5.html']
client: nfs-ls nfs://{{address}}/?version=4&nfsport={{port}}
ports: [2049]
services: [nfs]
tested_with: NFS-Ganesha
# NFS 4.0 PUTROOTFH and READDIR as the user nobody. The pattern needs at least one entry.
tcp:
  - send: '\x80\0\0lRLNE\0\0\0\0\0\0\0\x02\0\x01\x86\xa3\0\0\0\x04\0\0\0\x01\0\0\0\x01\0\0\0\x14\0\0\0\0\0\0\0\0\0\0\xff\xfe\0\0\xff\xfe\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x02\0\0\0\x18\0\0\0\x1a\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x04\0\0\0\x04\0\0\0\0\0'
    expect: '^.{4}RLNE\0\0\0\x01\0{20}.*\0\0\0\x1a\0{4}.{8}\0\0\0\x01'
    # A refused call, no NFSv4.0, an empty root, or PERM, NOENT, ACCESS or WRONGSEC. Not DELAY or GRACE.
    denied: '^.{4}RLNE\0\0\0\x01(\0\0\0\x01|\0{15}[\x01\x02]|\0{19}[\0\x01\x02\x0d]|\0{18}\x27[\x20\x25])'
nmap: [nfs-showmount]
