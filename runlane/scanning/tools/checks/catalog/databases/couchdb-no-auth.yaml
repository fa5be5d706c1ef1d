id: couchdb-no-auth
name: CouchDB without authentication
severity: critical
description: Anyone who reaches the service can list the databases, and read those that have no members.
remediation: Create an administrator under `[admins]`, and set `require_valid_user = true` under `[chttpd]`.
cwe: [CWE-306]
references: ['https://docs.couchdb.org/en/stable/config/auth.html']
ports: [5984]
nmap: [couchdb-databases]
tested_with: CouchDB
http:
  paths: [/_all_dbs]
  product: couchdb
  match_headers: 'server: CouchDB|x-couch'
  match: ['^\[']
