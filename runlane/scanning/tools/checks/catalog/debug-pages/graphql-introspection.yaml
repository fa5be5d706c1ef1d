id: graphql-introspection
name: GraphQL introspection
severity: low
description: The API describes all of its types and operations to anyone.
remediation: Turn off introspection unless the API is public.
cwe: [CWE-200]
tested_with: Ariadne
http:
  paths: [/graphql]
  method: POST
  headers:
    Content-Type: application/json
  body: '{"query":"{__schema{queryType{name}}}"}'
  format: json
  match: ['"__schema":\s*\{\s*"queryType"']
