id: nats-monitoring-no-auth
name: NATS monitoring without authentication
severity: low
description: Anyone who reaches the service can see the server's settings, clients and subjects.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [8222]
tested_with: NATS
http:
  paths: [/varz]
  product: nats
  format: json
  match: ['"server_id"', '"max_payload"']
