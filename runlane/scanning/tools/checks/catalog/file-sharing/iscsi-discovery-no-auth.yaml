id: iscsi-discovery-no-auth
name: iSCSI discovery without authentication
severity: low
description: Anyone who reaches the service can log in to list the storage targets.
remediation: >-
  Require CHAP for discovery and for each target, such as with `discovery_auth` in targetcli or `incominguser`
  in tgt.
cwe: [CWE-306]
references: ['https://www.rfc-editor.org/rfc/rfc7143#section-9.2']
client: iscsi-ls iscsi://{{endpoint}}
ports: [3260]
services: [iscsi]
tested_with: tgt
# A Login Request that offers no authentication method.
tcp:
  - send: 'C\x81\0\0\0\0\0P\x80\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0InitiatorName=iqn.2026-01.invalid.runlane\0SessionType=Discovery\0AuthMethod=None\0'
    expect: '^\x23.\0\0.{32}\0\0'
    denied: '^\x23.\0\0.{32}\x02'
