id: socks-open-proxy
name: Open SOCKS proxy
severity: high
description: >-
  The proxy forwards connections without authentication, which can open a way into internal networks.
remediation: >-
  Bind the proxy to loopback, or require a login, such as with `socksmethod: username` in Dante.
cwe: [CWE-441]
references: ['https://www.rfc-editor.org/rfc/rfc1929']
client: curl -I -m 15 --socks5-hostname {{endpoint}} http://example.com/
ports: [1080, 9050]
services: [socks5]
nmap: [socks-open-proxy]
tested_with: MicroSocks
# The name cannot exist, so no third party is contacted. Reply 2 is "not allowed by ruleset".
tcp:
  - send: '\x05\x01\0'
    expect: '^\x05\0'
    denied: '^\x05[\x02\xff]|^$'
  - send: '\x05\x01\0\x03\x0frunlane.invalid\0P'
    expect: '^\x05[^\x02]'
    denied: '^\x05\x02'
