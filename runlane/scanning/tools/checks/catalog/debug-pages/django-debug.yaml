id: django-debug
name: Django debug mode
severity: medium
description: Error pages show routes, source code and settings.
remediation: Set `DEBUG = False`.
cwe: [CWE-489]
ports: [8000]
nuclei: [django-debug-detect]
tested_with: Django
http:
  paths: [/runlane-not-found]
  status: [400, 404, 500]
  match:
    - 'because you have\s+<code>DEBUG = True</code>'
