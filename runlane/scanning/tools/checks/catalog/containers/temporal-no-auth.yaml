id: temporal-no-auth
name: Temporal without authentication
severity: high
description: Anyone who reaches the service can read, start and terminate workflows.
remediation: Configure an authorizer for the server and single sign-on for the UI.
cwe: [CWE-306]
ports: [8233]
tested_with: Temporal
http:
  paths: [/api/v1/namespaces]
  product: temporal
  format: json
  match: ['"namespaceInfo"']
