id: smtp-user-enumeration
name: SMTP server confirms user names
severity: low
description: The VRFY command tells anyone which accounts exist.
remediation: >-
  Disable VRFY: set `disable_vrfy_command = yes` in Postfix, or remove `acl_smtp_vrfy` in Exim.
cwe: [CWE-204]
references: ['https://www.rfc-editor.org/rfc/rfc5321#section-7.3']
ports: [25]
services: [smtp]
tested_with: Exim
tcp:
  - expect: '(?m)^220 .*\n'
    rejected: '(?m)^5\d\d '
  - send: 'VRFY runlane-no-such-user\r\n'
    expect: '(?m)^(?P<evidence>55[01]) .*\n'
    denied: '(?m)^[25]\d\d .*\n'
  - send: 'VRFY root\r\n'
    expect: '(?m)^(?P<evidence>25\d) '
    denied: '(?m)^[25]\d\d '
