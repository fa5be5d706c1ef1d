id: exposed-git
name: Exposed .git directory
severity: high
description: The web server exposes a Git repository, which discloses source code and its history.
remediation: >-
  Deploy with `git archive`, or deny `/.git` in the web server. Rotate every secret in the repository's
  history.
cwe: [CWE-527]
references: ['https://git-scm.com/docs/gitrepository-layout']
nmap: [http-git]
nuclei: [git-config]
tested_with: Apache
http:
  paths: [/.git/HEAD]
  applies_to: directories
  detector: git
