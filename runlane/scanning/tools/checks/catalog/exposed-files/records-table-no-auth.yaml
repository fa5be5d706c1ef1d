id: records-table-no-auth
name: Table of people opens without authentication
severity: high
description: >-
  A page, or a CSV, XML or YAML file, lists records about people. The leak is certain if they have private columns, such as
  passwords or salaries, or if the page offers to change them. A list of email addresses alone may be public on
  purpose.
remediation: >-
  Require a login for the page, in the application or with a directive such as nginx's `auth_basic`. Move an exported
  file out of the web root.
cwe: [CWE-306]
references: ['https://cwe.mitre.org/data/definitions/306.html']
tested_with: nginx
possible: true
http:
  applies_to: pages
  detector: tables
