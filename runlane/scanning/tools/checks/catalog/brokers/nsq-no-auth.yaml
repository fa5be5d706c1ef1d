id: nsq-no-auth
name: NSQ without authentication
severity: high
description: Anyone who reaches the service can inspect, fill and delete topics.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [4151]
http:
  paths: ['/stats?format=json']
  product: nsq
  format: json
  match: ['"health"', '"topics"', '"start_time"']
