id: mongodb-no-auth
name: MongoDB without authentication
severity: critical
description: Anyone who reaches the service can read and change every database.
remediation: >-
  Create users, set `security.authorization: enabled` in mongod.conf, and limit `net.bindIp`.
cwe: [CWE-306]
references: ['https://www.mongodb.com/docs/manual/administration/security-checklist/']
client: mongosh mongodb://{{endpoint}} --eval db.getMongo().getDBNames()
ports: [27017, 27018, 27019]
services: [mongodb]
nmap: [mongodb-databases]
nuclei: [mongodb-unauth]
tested_with: MongoDB
# The command listDatabases in an OP_MSG, which MongoDB understands since 3.6.
tcp:
  - send: '<\0\0\0\x01\0\0\0\0\0\0\0\xdd\x07\0\0\0\0\0\0\0\x27\0\0\0\x10listDatabases\0\x01\0\0\0\x02$db\0\x06\0\0\0admin\0\0'
    expect: '\x04databases\0'
    denied: 'Unauthorized|requires authentication'
