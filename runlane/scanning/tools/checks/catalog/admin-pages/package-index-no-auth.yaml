id: package-index-no-auth
name: Private package index without authentication
severity: medium
description: Anyone who reaches the service can list and download the packages.
remediation: Require a login for reading.
cwe: [CWE-306]
ports: [3141, 4873]
tested_with: pypiserver
http:
  paths: [/simple/, /-/verdaccio/data/packages]
  product: 'pypi|verdaccio'
  match: ['(?i)<title>Simple Index|^\[\s*\{.*"tarball"']
