id: exposed-ds-store
name: Exposed .DS_Store file
severity: low
description: The web server hands out a list of file names that macOS created.
remediation: Remove the file from the document root.
cwe: [CWE-538]
nuclei: [ds-store-file]
http:
  paths: [/.DS_Store]
  match: ['^\0\0\0\x01Bud1']
