id: php-fpm-status
name: PHP-FPM status page
severity: medium
description: The page shows script paths and other visitors' requests.
remediation: Allow the page only from loopback, or remove it.
cwe: [CWE-200]
tested_with: lighttpd
http:
  paths: [/status, /fpm-status]
  match: ['^pool: .*process manager:']
