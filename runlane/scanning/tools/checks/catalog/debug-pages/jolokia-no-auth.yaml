id: jolokia-no-auth
name: Jolokia without authentication
severity: high
description: Anyone can read and invoke the management beans of the Java process.
remediation: Require a login for the agent.
cwe: [CWE-306]
ports: [8778]
tested_with: Jolokia
http:
  paths: [/jolokia/version, /actuator/jolokia/version]
  format: json
  match: ['"agent"', '"protocol"']
