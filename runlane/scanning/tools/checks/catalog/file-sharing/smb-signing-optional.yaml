id: smb-signing-optional
name: SMB signing not required
severity: low
description: The server accepts unsigned sessions, so logins captured elsewhere can be relayed to it.
remediation: >-
  Require signing: `server signing = mandatory` in Samba, `Set-SmbServerConfiguration
  -RequireSecuritySignature $true` on Windows.
cwe: [CWE-345]
references: ['https://www.samba.org/samba/docs/current/man-html/smb.conf.5.html']
client: nmap -Pn -p {{port}} --script smb2-security-mode --script-args smbport={{port}} {{address}}
ports: [139, 445]
services: [microsoft-ds]
nmap: [smb2-security-mode, smb-security-mode]
nuclei: [smb-signing]
tested_with: Samba
# NEGOTIATE for SMB 2.0.2 to 3.1.1. The patterns read SecurityMode.
tcp:
  - send: '\0\0\0~\xfeSMB@\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0$\0\x05\0\x01\0\0\0\0\0\0\0runlane-scanner.p\0\0\0\x01\0\0\0\x02\x02\x10\x02\0\x03\x02\x03\x11\x03\0\0\x01\0\x06\0\0\0\0\0\x01\0\0\0\x01\0'
    expect: '^.{4}\xfeSMB.{60}A\0[\0\x01]'
    denied: '^.{4}\xfeSMB.{60}A\0[\x02\x03]'
