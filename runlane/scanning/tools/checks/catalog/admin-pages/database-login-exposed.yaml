id: database-login-exposed
name: phpMyAdmin or Adminer reachable
severity: low
description: The page lets anyone try passwords against databases behind the firewall.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-668]
tested_with: Adminer
http:
  paths: [/, /phpmyadmin/, /adminer.php, /adminer/]
  match: ['<title>[^<]*(?P<evidence>phpMyAdmin|Adminer)', 'pma_|auth\[']
