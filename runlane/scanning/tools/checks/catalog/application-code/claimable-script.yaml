id: claimable-script
name: Script from a domain or bucket that anyone can register
severity: high
description: >-
  The page loads a script from a name or storage bucket that does not exist.
  Whoever registers it runs code on this site.
remediation: >-
  Remove the `<script>` tag, or serve the script yourself. Give other external scripts an `integrity`
  attribute.
cwe: [CWE-829]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/Third_Party_Javascript_Management_Cheat_Sheet.html']
tested_with: nginx
http:
  applies_to: pages
  detector: scripts
