id: exposed-hg
name: Exposed .hg directory
severity: high
description: The web server hands out a Mercurial repository, which discloses source code and its history.
remediation: Deploy with `hg archive`, or deny access to .hg.
cwe: [CWE-527]
references: ['https://www.mercurial-scm.org/wiki/Repository']
nuclei: [exposed-hg]
tested_with: nginx
http:
  paths: [/.hg/requires]
  applies_to: directories
  format: file
  match: ['(?m)^(revlogv1|share-safe)$']
