id: dlna-no-auth
name: DLNA media server without authentication
severity: medium
description: Anyone who reaches the service can browse and download the shared media.
remediation: >-
  The protocol has no authentication. Bind the service to loopback, or admit only its clients in a firewall.
cwe: [CWE-306]
ports: [8200]
tested_with: MiniDLNA
http:
  paths: [/rootDesc.xml]
  product: dlna
  headers:
    Host: '{{address}}'
  format: file
  match: ['device:MediaServer']
