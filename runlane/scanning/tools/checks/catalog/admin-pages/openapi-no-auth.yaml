id: openapi-no-auth
name: API without authentication
severity: high
description: >-
  The service's OpenAPI document declares operations that change data, and the read operations that were tried
  answered without a login. No write was tried, so the writes may still be protected.
remediation: >-
  Require a login for the API, in the application or in the proxy before it. Hiding the document protects
  nothing. If only reading is meant to be public, declare `security` for the other operations.
cwe: [CWE-306]
references: ['https://owasp.org/API-Security/editions/2023/en/0xa2-broken-authentication/']
tested_with: FastAPI, Prefect
possible: true
http:
  applies_to: pages
  detector: openapi
