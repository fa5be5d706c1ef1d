id: mysql-no-auth
name: MySQL or MariaDB without authentication
severity: critical
description: Anyone who reaches the service can log in as root with an empty password.
remediation: >-
  Drop the remote root account or give it a password with `ALTER USER`. `mysql_secure_installation` also
  removes anonymous accounts.
cwe: [CWE-306]
references: ['https://dev.mysql.com/doc/refman/8.0/en/default-privileges.html']
client: mysql -h {{address}} -P {{port}} -u root -e status
ports: [3306, 3307]
services: [mysql]
nmap: [mysql-empty-password]
nuclei: [mysql-empty-password]
tested_with: MariaDB
# A login with an empty password, which is repeated if the server switches to another authentication plugin.
tcp:
  - expect: '^.\0\0\0\n(?P<evidence>\d[ -~]+)\0'
    rejected: '^..\0.\xff\x6a\x04'
  - send: '<\0\0\x01\x01\x82\x08\0\0\0\0\x01!\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0root\0\0mysql_native_password\0'
    expect: '^..\0\x02(\0|(?P<switch>\xfe))'
    denied: '^..\0.\xff([\x15\x6a\xe3]\x04|\xa2\x06|[\x57\x2e]\x0c|\x37\x10)'
  - when: switch
    send: '\0\0\0\x03'
    expect: '^..\0\x04\0'
    denied: '^..\0.\xff([\x15\x6a\xe3]\x04|\xa2\x06|[\x57\x2e]\x0c|\x37\x10)|^..\0\x04\x01'
