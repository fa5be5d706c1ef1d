id: secret-in-script
name: Password or secret in a script or data file
severity: high
description: A public script or data file assigns a value to a password or secret. The value is not verified.
remediation: >-
  Change the secret. Use it only on your server, and keep it in a variable that lacks a public prefix such as
  `VITE_`.
cwe: [CWE-798]
references: ['https://cwe.mitre.org/data/definitions/798.html']
tested_with: nginx
possible: true
http:
  applies_to: pages
  format: file
  match:
    - '(?i)(?P<evidence>password|passwd|secret|secret_?(access_?)?key)\\?["'']?[ \t]*[=:][ \t]*\\?["''`](?P<value>[\w!#%&*+@][\w!#$%&*+/=?@^~.-]{7,})\\?["''`]'
  # Values without a digit or a letter, placeholders, class names and keys of translations.
  ignore: '(?i)[=:][ \t]*\\?["''`](\D*$|[^a-z]*$|#[0-9a-f]+\W*$|pk_|([a-z]+\.){2}|.*(xxxx|your|example|placeholder|redacted|dummy|sample|change_?me|(password|secret)_))'
