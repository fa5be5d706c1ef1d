id: smtp-cleartext
name: SMTP without encryption
severity: low
description: The server does not offer STARTTLS, so mail crosses the network in clear text.
remediation: >-
  Install a certificate and offer STARTTLS: set `smtpd_tls_security_level = may` in Postfix, or
  `tls_advertise_hosts = *` in Exim.
cwe: [CWE-319]
references: ['https://www.rfc-editor.org/rfc/rfc3207']
ports: [25, 587, 2525]
services: [smtp]
plaintext_only: true
tested_with: Exim
tcp:
  - expect: '(?m)^220 .*\n'
    rejected: '(?m)^5\d\d '
  # A complete list in which no extension starts with STA, or a server that knows no extensions.
  - send: 'EHLO runlane.example.com\r\n'
    expect: '(?i)^(250-[^\n]*\n(?P<evidence>(250-([^S]|S[^T]|ST[^A])[^\n]*\n)*250 ([^S]|S[^T]|ST[^A])[^\n]*)|(250|50[02]) [^\n]*)\n'
    rejected: '(?m)^5[257]\d '
    denied: '(?im)^250[ -]STARTTLS|^530 '
