id: dlna-no-auth
name: DLNA media server without authentication
severity: medium
description: Anyone who reaches the service can browse and download the shared media.
remediation: >-
  DLNA has no login. Serve only the local network, such as with MiniDLNA's `network_interface`, and block the
  port at its edge.
cwe: [CWE-306]
references: ['https://wiki.archlinux.org/title/ReadyMedia']
ports: [8200]
tested_with: MiniDLNA
http:
  paths: [/rootDesc.xml]
  product: dlna
  fallback_host: '{{address}}'
  format: file
  match: ['device:MediaServer']
