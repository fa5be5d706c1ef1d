id: exposed-sql-dump
name: Exposed database dump
severity: high
description: The web server hands out an SQL dump.
remediation: Remove the file from the document root and rotate every secret in it.
cwe: [CWE-530]
nuclei: [default-sql-dump]
tested_with: Apache
http:
  paths: [/backup.sql, /dump.sql, /db.sql, /database.sql, /data.sql, /mysql.sql, /backup/db.sql]
  absent: '^\s*<'
  match: ['(?im)^(?P<evidence>-- (MySQL|MariaDB|PostgreSQL database) dump|CREATE TABLE|INSERT INTO)']
