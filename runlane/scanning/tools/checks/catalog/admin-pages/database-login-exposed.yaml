id: database-login-exposed
name: phpMyAdmin or Adminer reachable
severity: low
description: The page lets anyone try passwords against databases behind the firewall.
remediation: >-
  Remove phpMyAdmin or Adminer, or admit only administrators' addresses, such as with Apache's `Require ip`.
cwe: [CWE-668]
references: ['https://docs.phpmyadmin.net/en/latest/setup.html']
tested_with: Adminer
http:
  paths: [/, /phpmyadmin/, /adminer.php, /adminer/]
  also_at: 'html$'
  absent: 'id="pma_navigation"' # It has logged in by itself, which database-console-no-auth reports.
  match: ['<title>[^<]*(?P<evidence>phpMyAdmin|Adminer)', 'pma_|auth\[']
