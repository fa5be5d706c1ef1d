id: token-in-page
name: Secret token in a page or script
severity: high
description: A public page or script contains a token for GitHub, GitLab, Slack, Stripe, an AI provider or the like.
remediation: >-
  Revoke the token at its provider. Call the provider from your server, with a variable that lacks a public
  prefix such as `VITE_`.
cwe: [CWE-798]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/Secrets_Management_Cheat_Sheet.html']
tested_with: nginx
http:
  applies_to: pages
  match:
    - '\b(?P<evidence>gh[pousr]_|github_pat_|glpat-|xox[bp]-|[sr]k_live_|sk-ant-|sk-proj-|shpat_|dop_v1_|dckr_pat_|glrt-|gldt-)[\w-]{20,}'
  # Placeholders, and names that consist of words.
  ignore: '(?i:xxxx|your|example|placeholder|redacted|dummy|sample|replace|[_-]here|0{12}|1234567890)|^[a-z]+([_-][a-z]+){3,}$'
