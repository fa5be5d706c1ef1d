id: docker-no-auth
name: Docker API without authentication
severity: critical
description: Anyone who reaches the service can start privileged containers and so control the host.
remediation: Use the Unix socket, or require client certificates with --tlsverify.
cwe: [CWE-306]
ports: [2375, 2376, 4243]
nmap: [docker-version]
nuclei: [exposed-docker-api]
tested_with: Docker
http:
  paths: [/version]
  product: docker
  format: json
  match: ['"ApiVersion"', '"KernelVersion"']
