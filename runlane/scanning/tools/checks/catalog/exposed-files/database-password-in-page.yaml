id: database-password-in-page
name: Database password in a page or script
severity: critical
description: A public page or script contains a connection URL with a password.
remediation: >-
  Change the database user's password. Keep the URL in a server-side variable without a public prefix such as
  `NEXT_PUBLIC_` or `VITE_`.
cwe: [CWE-798]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/Secrets_Management_Cheat_Sheet.html']
tested_with: nginx
http:
  applies_to: pages
  match:
    - '\b(?P<evidence>(?P<secret_Connection_URL>postgres(ql)?|mysql|mariadb|mongodb|amqps?|rediss?))(\+\w+)?:(\\?/){2}[\w.%-]*:(?P<value>[\w!%][\w!%$&*+=^~.-]{2,})@[\w.\[\]:-]*'
  # Placeholder passwords, and hosts that are local or reserved for examples.
  ignore: '(?i):(my|db|some)?_?(pass(w[o0]?r?d)?|pwd|p%40ssw[o0]rd|s[e3]cr[e3]t|change_?me|foo|bar|test)\d*@|:(?-i:[A-Z]+(_[A-Z]+)+|%[A-Z_]+%)@|xxxx|your|example|placeholder|redacted|dummy|sample|replace|[_-]here|@(localhost|127\.|0\.0\.0\.0|\[::1\]|192\.0\.2\.|198\.51\.100\.|203\.0\.113\.|(my|db)?[_-]?(host(name)?|server)(:|$))'
