id: imap-cleartext-login
name: IMAP login without encryption
severity: medium
description: The server offers TLS but also accepts logins without it, so clients may send passwords in clear text.
remediation: >-
  Refuse IMAP logins before STARTTLS: set `ssl = required` in Dovecot, or `allowplaintext: no` in Cyrus.
cwe: [CWE-319]
references: ['https://www.rfc-editor.org/rfc/rfc2595#section-3.2']
ports: [143]
services: [imap]
plaintext_only: true
tested_with: Dovecot
tcp:
  - expect: '^\* OK.*\n'
  # A list with STARTTLS and without LOGINDISABLED. A server without STARTTLS fails imap-cleartext instead.
  - send: 'a CAPABILITY\r\n'
    expect: '(?im)^\* CAPABILITY(?P<evidence>( ([^L\s]|L[^O\s]|LOGIN-)\S*)* STARTTLS( ([^L\s]|L[^O\s]|LOGIN-)\S*)*) ?\r\n'
    denied: '(?m)^a (OK|BAD)'
