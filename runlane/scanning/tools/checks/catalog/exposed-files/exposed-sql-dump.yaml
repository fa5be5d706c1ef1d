id: exposed-sql-dump
name: Exposed database dump
severity: critical
description: The web server hands out an SQL dump.
remediation: >-
  Delete the dump, deny `.sql` files in the web server, and reset the passwords and tokens in its tables.
cwe: [CWE-530]
references: ['https://cwe.mitre.org/data/definitions/530.html']
nuclei: [default-sql-dump]
tested_with: Apache
http:
  paths: [/backup.sql, /dump.sql, /db.sql, /database.sql, /data.sql, /mysql.sql, /backup/db.sql]
  also_at: '\.(sql|dump)(\.\w+)? |^(\xef\xbb\xbf)?\s*(--\s|/\*M?!\d{5}|[A-Z]{3,6} [^\n]*[;(]\r?\n)'
  absent: '^\s*<'
  match: ['(?im)^(?P<evidence>-- (MySQL|MariaDB|PostgreSQL database) dump|CREATE TABLE|INSERT INTO)']
