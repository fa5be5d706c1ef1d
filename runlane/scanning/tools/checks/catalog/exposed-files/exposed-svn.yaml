id: exposed-svn
name: Exposed .svn directory
severity: high
description: The web server hands out a Subversion working copy, which discloses source code.
remediation: Deploy with `svn export`, or deny access to .svn.
cwe: [CWE-527]
nuclei: [svn-wc-db]
tested_with: nginx
http:
  paths: [/.svn/wc.db]
  scope: directories
  match: ['^SQLite format 3\0']
