id: exposed-log
name: Exposed log file
severity: medium
description: The web server hands out a log, which can contain paths, tokens and personal data.
remediation: >-
  Delete the file, and log outside the document root, such as with PHP's `error_log` or a path in
  `WP_DEBUG_LOG`.
cwe: [CWE-532]
references: ['https://cwe.mitre.org/data/definitions/532.html']
tested_with: nginx
http:
  paths: [/error.log, /error_log, /access.log, /debug.log, /wp-content/debug.log, /storage/logs/laravel.log]
  also_at: '[._]log(\.\w+)? '
  absent: '^\s*<'
  match: ['(?m)^(\S+ \S+ \S+ )?\[?[\w /-]{8,20}[ T:]\d\d:\d\d:\d\d']
