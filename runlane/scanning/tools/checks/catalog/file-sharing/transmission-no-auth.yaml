id: transmission-no-auth
name: Transmission without authentication
severity: high
description: Anyone who reaches the service can download files to any writable directory.
remediation: Set `rpc-authentication-required` to true.
cwe: [CWE-306]
ports: [9091]
tested_with: Transmission
http:
  paths: [/transmission/rpc]
  product: transmission
  status: [409]
  match_headers: x-transmission-session-id
