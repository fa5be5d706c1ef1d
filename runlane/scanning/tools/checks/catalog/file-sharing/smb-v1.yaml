id: smb-v1
name: SMB 1 enabled
severity: high
description: >-
  The server accepts SMB 1, which lacks protection against tampering and has widely exploited flaws.
remediation: >-
  Set `server min protocol = SMB2` in Samba, or run `Set-SmbServerConfiguration -EnableSMB1Protocol $false` on
  Windows.
cwe: [CWE-327]
references:
  - https://learn.microsoft.com/en-us/windows-server/storage/file-server/troubleshoot/detect-enable-and-disable-smbv1-v2-v3
client: nmap -Pn -p {{port}} --script smb-protocols --script-args smbport={{port}} {{address}}
ports: [139, 445]
services: [microsoft-ds]
tested_with: Samba
# NEGOTIATE with only the SMB 1 dialect.
tcp:
  - send: '\0\0\0/\xffSMBr\0\0\0\0\x18\x01\xc8\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x0c\0\x02NT LM 0.12\0'
    expect: '^.{4}\xffSMBr\0{4}.{23}\x11\0\0'
    denied: '^.{4}\xffSMBr(\0{4}.{23}\x01\xff\xff|\xbb\0\0\xc0)|^$'
nmap: [smb-protocols]
# NEGOTIATE with SMB 2.
control:
  send: '\0\0\0~\xfeSMB@\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0$\0\x05\0\x01\0\0\0\0\0\0\0runlane-scanner.p\0\0\0\x01\0\0\0\x02\x02\x10\x02\0\x03\x02\x03\x11\x03\0\0\x01\0\x06\0\0\0\0\0\x01\0\0\0\x01\0'
  expect: '^.{4}\xfeSMB'
