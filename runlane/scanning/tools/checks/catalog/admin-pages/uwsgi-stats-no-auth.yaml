id: uwsgi-stats-no-auth
name: uWSGI statistics without authentication
severity: medium
description: Anyone who reaches the service can see the application's paths and current requests.
remediation: Let `stats` listen on a Unix socket.
cwe: [CWE-306]
ports: [1717, 9191]
tested_with: uWSGI
tcp:
  - expect: '^\{\s*"version":.*"listen_queue"'
