id: api-data-no-auth
name: API returns user records without authentication
severity: high
description: >-
  A JSON API hands out records about people. With private fields, such as passwords or salaries, the leak is
  certain. A list of email addresses alone may be public on purpose.
remediation: Answer `401` to requests without a login, and leave password fields out of all responses.
cwe: [CWE-306]
references: ['https://owasp.org/API-Security/editions/2023/en/0xa2-broken-authentication/']
tested_with: nginx
possible: true
http:
  paths: [/users, /api/users, /api/v1/users]
  also_at: 'json|^\s*(\[\s*\{|\{\s*")'
  detector: records
