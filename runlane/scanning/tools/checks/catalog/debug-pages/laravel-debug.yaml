id: laravel-debug
name: Laravel debug mode
severity: high
description: Error pages show source code and secrets, and old versions run commands.
remediation: Set `APP_DEBUG=false`.
cwe: [CWE-489]
nuclei: [laravel-debug-enabled]
http:
  paths: [/_ignition/health-check]
  format: json
  match: ['"can_execute_commands"']
