id: exposed-archive
name: Exposed backup archive
severity: high
description: The web server hands out an archive whose name suggests a backup.
remediation: >-
  Write backups to a folder outside the web server's `root` or `DocumentRoot`. Remove this one, and rotate
  every secret in it.
cwe: [CWE-530]
references: ['https://cwe.mitre.org/data/definitions/530.html']
nuclei: [zip-backup-files]
tested_with: nginx
http:
  paths:
    - /backup.zip
    - /backup.tar.gz
    - /backup.tgz
    - /backup.tar
    - /site.zip
    - /site.tar.gz
    - /website.zip
    - /www.zip
    - /www.tar.gz
    - /{{name}}.zip
    - /{{name}}.tar.gz
    - /{{domain}}.zip
    - /{{host}}.zip
    - /backup.sql.gz
    - /dump.sql.gz
    - /db.sql.gz
  also_at: '(?i)(backup|dump|\.sql|\.bak)[^/]*\.(zip|tar|t?gz) '
  match: ['^(PK\x03\x04|\x1f\x8b\x08|.{257}ustar)']
