id: jaeger-no-auth
name: Jaeger without authentication
severity: medium
description: Anyone who reaches the service can read all traces.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [16686]
http:
  paths: [/api/services]
  product: jaeger
  match: ['^\{"data":.*"total":\d+,"limit":\d+,"offset":\d+,"errors"']
