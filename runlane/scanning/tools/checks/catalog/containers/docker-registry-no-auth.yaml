id: docker-registry-no-auth
name: Docker registry without authentication
severity: high
description: Anyone who reaches the service can list and pull the images, and by default push them.
remediation: Add an `auth` section to the configuration.
cwe: [CWE-306]
ports: [5000, 5001]
nuclei: [docker-registry]
tested_with: Docker registry
http:
  paths: ['/v2/_catalog?n=1']
  product: registry
  match: ['^\{\s*"repositories":']
