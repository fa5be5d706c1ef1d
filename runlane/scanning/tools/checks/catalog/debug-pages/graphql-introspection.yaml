id: graphql-introspection
name: GraphQL introspection
severity: info
description: The API describes all of its types and operations to anyone.
remediation: >-
  Unless the API is public, turn off introspection, such as with `introspection: false` in Apollo Server.
cwe: [CWE-200]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/GraphQL_Cheat_Sheet.html']
tested_with: Ariadne
http:
  paths: [/graphql]
  method: POST
  headers:
    Content-Type: application/json
  body: '{"query":"{__schema{queryType{name}}}"}'
  format: json
  match: ['"__schema":\s*\{\s*"queryType"']
