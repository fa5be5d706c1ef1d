id: smtp-open-relay
name: Open mail relay
severity: high
description: The server accepts mail from and to foreign domains without a login.
remediation: >-
  Relay only for authenticated users and your own networks. Narrow `mynetworks` in Postfix, or
  `relay_from_hosts` in Exim.
cwe: [CWE-441]
references: ['https://www.postfix.org/SMTPD_ACCESS_README.html']
ports: [25, 465, 587, 2525]
services: [smtp]
nmap: [smtp-open-relay]
tested_with: Exim
# The dialogue ends before DATA, so no mail is sent.
tcp:
  - expect: '(?m)^220 .*\n'
    rejected: '(?m)^5\d\d '
  - send: 'HELO runlane.example.com\r\n'
    expect: '(?m)^250 .*\n'
    denied: '(?m)^5\d\d '
  - send: 'MAIL FROM:<runlane@example.com>\r\n'
    expect: '(?m)^250 .*\n'
    denied: '(?m)^5\d\d '
  - send: 'RCPT TO:<runlane@example.net>\r\n'
    expect: '(?m)^(?P<evidence>25[01] [ -~]*)'
    rejected: '(?i)client host|blocked using|block ?list'
    denied: '(?im)^(5\d\d |454 [^\n]*relay)'
