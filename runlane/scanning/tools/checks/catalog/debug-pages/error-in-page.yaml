id: error-in-page
name: Error message in a working page
severity: low
description: A page that reports success contains an interpreter's error message, which reveals file paths and code.
remediation: Log errors instead of showing them, such as with `display_errors = Off` in PHP.
cwe: [CWE-209]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/Error_Handling_Cheat_Sheet.html']
tested_with: PHP
http:
  applies_to: pages
  # A fatal error ends the output, whereas a page that quotes one goes on.
  match:
    - '\n(<b>)?(?P<evidence>(Fatal|Parse) error)(</b>)?: .* on line (<b>\d+</b><br />|\d+)\n\z'
