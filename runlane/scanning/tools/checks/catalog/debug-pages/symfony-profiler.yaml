id: symfony-profiler
name: Symfony profiler
severity: high
description: The profiler shows other visitors' requests and the application's secrets.
remediation: Set `APP_ENV=prod`.
cwe: [CWE-489]
nuclei: [symfony-profiler]
tested_with: Symfony
http:
  paths: ['/_profiler/empty/search/results?limit=1']
  match: ['<title>Symfony Profiler']
