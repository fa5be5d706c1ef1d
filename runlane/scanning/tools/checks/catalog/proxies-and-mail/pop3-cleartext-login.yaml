id: pop3-cleartext-login
name: POP3 login without encryption
severity: medium
description: The server offers TLS but also accepts logins without it, so clients may send passwords in clear text.
remediation: >-
  Refuse POP3 logins before STLS: set `ssl = required` in Dovecot, or `allowplaintext: no` in Cyrus.
cwe: [CWE-319]
references: ['https://www.rfc-editor.org/rfc/rfc2595#section-2.2']
ports: [110]
services: [pop3]
plaintext_only: true
tested_with: Dovecot
tcp:
  - expect: '^\+OK.*\n'
  # A list with STLS and a password login. A server without STLS fails pop3-cleartext instead.
  - send: 'CAPA\r\n'
    expect: '(?im)^(?P<evidence>STLS\s.*^(USER|SASL[^\n]* (PLAIN|LOGIN))|(USER|SASL[^\n]* (PLAIN|LOGIN))\s.*^STLS)\s'
    denied: '\n\.\r?\n|^-ERR( [^\[]|\r)'
