id: ftp-cleartext-login
name: FTP login without encryption
severity: medium
description: >-
  The server asks for a password on a connection without TLS, so clients may send it in clear text, even if
  the login is then refused.
remediation: >-
  Use SFTP, or require TLS: `ssl_enable=YES` and `force_local_logins_ssl=YES` in vsftpd, or `TLSRequired on` in
  ProFTPD.
cwe: [CWE-319]
references: ['https://www.rfc-editor.org/rfc/rfc4217']
ports: [21, 2121]
services: [ftp]
plaintext_only: true
tested_with: vsftpd
# The dialogue ends before the password.
tcp:
  - expect: '(?m)^220 .*\n'
  - send: 'USER runlane\r\n'
    expect: '(?m)^331[ -]'
    denied: '(?im)^(230|5\d\d)[ -]|^421[ -].*(cleartext|TLS)'
