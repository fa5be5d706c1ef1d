id: fastcgi-no-auth
name: FastCGI (PHP-FPM) without authentication
severity: critical
description: >-
  Anyone who reaches the service can run the host's scripts with chosen settings, which usually means any
  code.
remediation: Listen on a Unix socket, or set `listen.allowed_clients`.
cwe: [CWE-306]
references: ['https://www.php.net/manual/en/install.fpm.configuration.php']
client: cgi-fcgi -bind -connect {{endpoint}}
ports: [9000]
services: [fastcgi]
tested_with: PHP-FPM
# FCGI_GET_VALUES, which runs no script.
tcp:
  - send: '\x01\x09\0\0\0\x11\0\0\x0f\0FCGI_MPXS_CONNS'
    expect: '^\x01\x0a\0\0'
    denied: '^$'
