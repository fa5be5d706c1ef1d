id: database-console-no-auth
name: Database web console without authentication
severity: critical
description: Anyone who reaches the service can browse and change the connected database.
remediation: >-
  Turn on the console's own login, such as `--auth-user` in pgweb or `--password` in sqlite-web, or bind it to
  loopback.
cwe: [CWE-306]
references: ['https://nginx.org/en/docs/http/ngx_http_auth_basic_module.html']
tested_with: sqlite-web
http:
  paths: [/]
  also_at: 'html$'
  product: 'mongo|redis|rethinkdb|pgweb|sqlite|phpmyadmin'
  absent: 'type="password"|<meta[^>]*(og:|generator)'
  match:
    - '<title>\s*([^<]* - )?(?P<evidence>Mongo Express|Redis Commander: Home|RethinkDB Administration Console|pgweb|SQLite Web:[^<]*|phpRedisAdmin)\s*<|id="pma_navigation"'
