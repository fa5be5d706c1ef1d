id: exposed-source-map
name: Source map with the original code
severity: info
description: >-
  A script's source map contains the original files, with their comments.
remediation: >-
  Leave `.map` files out of the deployment, or build them without sources, such as with `nosources-source-
  map`.
cwe: [CWE-540]
references: ['https://developer.mozilla.org/en-US/docs/Glossary/Source_map']
tested_with: nginx
http:
  applies_to: pages
  format: json
  match: ['"mappings"\s*:', '"sourcesContent"\s*:\s*\[\s*"']
