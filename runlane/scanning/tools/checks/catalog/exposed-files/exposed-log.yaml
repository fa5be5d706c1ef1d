id: exposed-log
name: Exposed log file
severity: medium
description: The web server hands out a log, which can contain paths, tokens and personal data.
remediation: Remove the file from the document root.
cwe: [CWE-532]
tested_with: nginx
http:
  paths: [/error.log, /error_log, /access.log, /debug.log, /wp-content/debug.log, /storage/logs/laravel.log]
  absent: '^\s*<'
  match: ['(?m)^(\S+ \S+ \S+ )?\[?[\w /-]{8,20}[ T:]\d\d:\d\d:\d\d']
