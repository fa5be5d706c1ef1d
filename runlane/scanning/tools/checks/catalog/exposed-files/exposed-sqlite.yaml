id: exposed-sqlite
name: Exposed SQLite database
severity: high
description: The web server hands out a whole database.
remediation: Remove the file from the document root and rotate every secret in it.
cwe: [CWE-538]
tested_with: nginx
http:
  paths: [/db.sqlite3, /db.sqlite, /database.sqlite, /database.db, /app.db, /data.db]
  match: ['^SQLite format 3\0']
