id: parameter-path-traversal
name: Parameter that reads the server's files
severity: high
description: >-
  A parameter names a file, and `../` leads out of its folder to any file that the application may read.
remediation: >-
  Look the file up by an ID, or resolve it with `realpath` and refuse anything outside the folder.
cwe: [CWE-22]
references: ['https://owasp.org/www-community/attacks/Path_Traversal']
tested_with: PHP
values: [../../../../../../../../../../etc/passwd]
intrusive: true
http:
  applies_to: pages
  detector: parameters
  match: ['(?P<evidence>root:[x*]:0:0:)']
