id: exposed-svn
name: Exposed .svn directory
severity: high
description: The web server hands out a Subversion working copy, which discloses source code.
remediation: Deploy with `svn export`, or deny access to .svn.
cwe: [CWE-527]
references: ['https://svnbook.red-bean.com/en/1.7/svn.ref.svn.c.export.html']
nuclei: [svn-wc-db]
tested_with: nginx
http:
  paths: [/.svn/wc.db]
  applies_to: directories
  match: ['^SQLite format 3\0']
