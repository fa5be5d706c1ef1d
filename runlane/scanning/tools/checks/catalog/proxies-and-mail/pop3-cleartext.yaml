id: pop3-cleartext
name: POP3 without encryption
severity: medium
description: The server does not offer TLS, so passwords and mail cross the network in clear text.
remediation: Enable TLS and refuse logins without it.
cwe: [CWE-319]
ports: [110]
services: [pop3]
plaintext_only: true
tested_with: Dovecot
tcp:
  - expect: '^\+OK'
  - send: 'STLS\r\n'
    expect: '^-ERR'
    denied: '^\+OK'
