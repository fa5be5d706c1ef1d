id: exposed-git
name: Exposed .git directory
severity: high
description: The web server exposes a Git repository, which discloses source code and its history.
remediation: Do not deploy the .git directory, or deny access to it in the web server.
cwe: [CWE-527]
references: ['https://git-scm.com/docs/gitrepository-layout']
nmap: [http-git]
nuclei: [git-config]
tested_with: Apache
http:
  paths: [/.git/HEAD]
  scope: directories
  detector: git
