id: ftp-anonymous
name: Anonymous FTP login
severity: medium
description: The FTP server lets anyone log in and read its files.
remediation: Disable anonymous logins unless the files are meant to be public.
cwe: [CWE-306]
ports: [21, 990, 2121]
services: [ftp]
nmap: [ftp-anon]
nuclei: [ftp-anonymous-login]
tested_with: vsftpd
tcp:
  - expect: '(?m)^220 .*\n'
  - send: 'USER anonymous\r\n'
    expect: '(?m)^((?P<prompt>331)|230) .*\n'
    denied: '(?m)^5\d\d '
  - when: prompt
    send: 'PASS runlane@example.com\r\n'
    expect: '(?m)^230[ -]'
    denied: '(?m)^5\d\d '
