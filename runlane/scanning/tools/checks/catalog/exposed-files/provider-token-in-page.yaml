id: provider-token-in-page
name: Provider's token in a page or script
severity: critical
description: >-
  A public page or script contains a token in a provider's format, such as that of SendGrid, npm or Vault. The
  formats come from the feed `gitleaks`.
remediation: >-
  Revoke the token at its provider, and review its recent use there. Keep the new one on your server, and check
  each build's output with `gitleaks dir` before you publish it.
cwe: [CWE-798]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/Secrets_Management_Cheat_Sheet.html']
http:
  applies_to: pages
  detector: tokens
  # Placeholders, keys for test modes, and binary data in Base64.
  ignore: '(?i:xxxxx|your|example|placeholder|redacted|dummy|sample|replace|[_-]here|0{8}|1234567890|abcdefgh|_test[_-])|^EAAA.*AAA'
