id: rethinkdb-no-auth
name: RethinkDB without authentication
severity: critical
description: Anyone who reaches the service can use the database as admin.
remediation: >-
  Set the password of admin in the system table `users`. Start new servers with `--initial-password`.
cwe: [CWE-306]
references: ['https://rethinkdb.com/docs/security/']
client: rethinkdb repl -c {{endpoint}}
ports: [28015]
services: [rethinkdb]
# The V0_4 handshake with an empty key.
tcp:
  - send: ' -\x0c@\0\0\0\0\xc7pi~'
    expect: '^SUCCESS\0'
    denied: '^ERROR: Incorrect auth'
