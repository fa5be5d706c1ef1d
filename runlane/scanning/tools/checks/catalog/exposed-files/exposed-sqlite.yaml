id: exposed-sqlite
name: Exposed SQLite database
severity: critical
description: The web server hands out a whole database.
remediation: >-
  Move the database and its `-wal` file out of the document root, and reset the passwords and tokens in its
  tables.
cwe: [CWE-538]
references: ['https://cwe.mitre.org/data/definitions/219.html']
tested_with: nginx
http:
  paths: [/db.sqlite3, /db.sqlite, /database.sqlite, /database.db, /app.db, /data.db]
  also_at: '\.(db|sqlite3?)(\.\w+)? |^SQLite format'
  match: ['^SQLite format 3\0']
