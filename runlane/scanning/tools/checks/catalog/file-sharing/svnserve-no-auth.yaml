id: svnserve-no-auth
name: Subversion repository without authentication
severity: high
description: Anyone who reaches the service can read the source code and its history.
remediation: Set `anon-access = none` in svnserve.conf, and list the users in `password-db`.
cwe: [CWE-306]
references: ['https://svnbook.red-bean.com/en/1.7/svn.serverconfig.svnserve.html']
ports: [3690]
services: [svn]
values: ['16:svn://localhost/', '20:svn://localhost/repo', '19:svn://localhost/svn']
tested_with: Subversion
tcp:
  - expect: '^\( success \( \d'
  - send: '( 2 ( edit-pipeline ) {{value}} ) '
    expect: ANONYMOUS
    denied: '^\( failure \( \( (17000[01]|210005|2200\d\d) |CRAM-MD5 \)'
