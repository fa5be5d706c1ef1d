id: dns-open-resolver
name: Open DNS resolver
severity: medium
description: The server offers recursion to the scanner. It can amplify denial-of-service attacks.
remediation: >-
  Allow recursion only for your own clients: `allow-recursion` in BIND, `access-control` in Unbound,
  `local-service` in dnsmasq.
cwe: [CWE-406]
references: ['https://www.rfc-editor.org/rfc/rfc5358']
client: dig @{{address}} -p {{port}} example.com
ports: [53]
nmap: [dns-recursion]
tested_with: Unbound, dnsmasq
# A query for a reserved name. The pattern needs the flag "recursion available" without a refusal.
udp:
  send: 'RL\x01\0\0\x01\0\0\0\0\0\0\x011\x012\x010\x03192\x07in-addr\x04arpa\0\0\x0c\0\x01'
  expect: '^RL(?P<evidence>[\x80-\x87][\x80\x82\x83\xa0\xa3])'
  # A refusal with that flag, or a server failure, may only mean that a forwarder has no upstream server.
  denied: '^RL[\x80-\x87][\x00\x03\x05]'
