id: flower-no-auth
name: Celery Flower without authentication
severity: high
description: Anyone who reaches the service can see task arguments and control the workers.
remediation: Start Flower with --basic-auth or --auth.
cwe: [CWE-306]
ports: [5555]
tested_with: Flower
http:
  paths: [/]
  product: flower
  match: ['<title>[^<]*Flower</title>', 'flower\.(js|css)']
