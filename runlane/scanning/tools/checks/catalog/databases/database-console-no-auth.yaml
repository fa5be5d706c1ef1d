id: database-console-no-auth
name: Database web console without authentication
severity: high
description: Anyone who reaches the service can browse and change the connected database.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
tested_with: sqlite-web
http:
  paths: [/]
  product: 'mongo|redis|rethinkdb|pgweb|sqlite'
  absent: 'type="password"|<meta[^>]*(og:|generator)'
  match:
    - '<title>\s*([^<]* - )?(?P<evidence>Mongo Express|Redis Commander: Home|RethinkDB Administration Console|pgweb|SQLite Web:[^<]*|phpRedisAdmin)\s*<'
