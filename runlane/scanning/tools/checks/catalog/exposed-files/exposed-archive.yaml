id: exposed-archive
name: Exposed backup archive
severity: high
description: The web server hands out an archive whose name suggests a backup.
remediation: Remove the file from the document root and rotate every secret in it.
cwe: [CWE-530]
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
    - /www.zip
    - /www.tar.gz
    - /backup.sql.gz
    - /dump.sql.gz
    - /db.sql.gz
  match: ['^(PK\x03\x04|\x1f\x8b\x08|.{257}ustar)']
