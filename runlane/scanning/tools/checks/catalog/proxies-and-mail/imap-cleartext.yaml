id: imap-cleartext
name: IMAP without encryption
severity: medium
description: The server does not offer TLS, so passwords and mail cross the network in clear text.
remediation: Enable TLS and refuse logins without it.
cwe: [CWE-319]
ports: [143]
services: [imap]
plaintext_only: true
tested_with: Dovecot
tcp:
  - expect: '^\* OK'
  - send: 'a STARTTLS\r\n'
    expect: '(?m)^a (BAD|NO)'
    denied: '(?m)^a OK'
