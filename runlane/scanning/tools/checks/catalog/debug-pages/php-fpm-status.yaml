id: php-fpm-status
name: PHP-FPM status page
severity: medium
description: The page shows script paths and other visitors' requests.
remediation: Unset `pm.status_path` in the pool, or let the web server forward that path only from loopback.
cwe: [CWE-200]
references: ['https://www.php.net/manual/en/install.fpm.configuration.php']
tested_with: lighttpd
http:
  paths: [/status, /fpm-status]
  also_at: 'text/plain$'
  match: ['^pool: .*process manager:']
