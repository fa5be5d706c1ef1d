id: proxy-path-traversal
name: Path traversal through a proxy
severity: high
description: >-
  A request can leave the folder or the backend path that the proxy publishes here, and reach files or pages
  above it.
remediation: >-
  In nginx, end the `location` with a slash, like its `alias` or `proxy_pass`. In front of a Java server,
  reject paths that contain `..;`.
cwe: [CWE-22]
references: ['https://owasp.org/www-community/attacks/Path_Traversal']
tested_with: nginx
http:
  applies_to: pages
  detector: traversal
