id: exposed-page-copy
name: Exposed copy of a page's source
severity: high
description: >-
  A backup or an editor's copy of a PHP page is handed out as text, with its code and any passwords.
remediation: >-
  Delete the copy, rotate its secrets, and deny names that end in `~`, `.bak`, `.old` or `.swp`.
cwe: [CWE-530]
references: ['https://cwe.mitre.org/data/definitions/530.html']
tested_with: PHP
values: [NAME~, NAME.bak, NAME.old, .NAME.swp]
http:
  applies_to: pages
  detector: copies
  match: ['(?P<evidence><\?php)\s']
