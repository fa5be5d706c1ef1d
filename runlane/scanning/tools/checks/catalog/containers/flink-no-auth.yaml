id: flink-no-auth
name: Apache Flink without authentication
severity: critical
description: Anyone who reaches the service can upload and run programs.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [8081]
tested_with: Flink
http:
  paths: [/overview]
  product: flink
  format: json
  match: ['"flink-version"']
