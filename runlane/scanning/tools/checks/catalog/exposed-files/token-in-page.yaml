id: token-in-page
name: Secret token in a page or script
severity: critical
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
    - '\b(?P<evidence>((?P<secret_GitHub_token>gh[pousr]_|github_pat_)|(?P<secret_GitLab_token>glpat-|glrt-|gldt-)|(?P<secret_Slack_token>xox[bp]-)|(?P<secret_Stripe_key>[sr]k_live_)|(?P<secret_Anthropic_key>sk-ant-)|(?P<secret_OpenAI_key>sk-proj-)|(?P<secret_Shopify_token>shpat_)|(?P<secret_DigitalOcean_token>dop_v1_)|(?P<secret_Docker_token>dckr_pat_))[\w-]{4})[\w-]{16,}'
  # Placeholders, and names that consist of words.
  ignore: '(?i:xxxx|your|example|placeholder|redacted|dummy|sample|replace|[_-]here|0{12}|1234567890)|^[a-z]+([_-][a-z]+){3,}$'
