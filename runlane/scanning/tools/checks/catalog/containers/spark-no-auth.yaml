id: spark-no-auth
name: Apache Spark UI without authentication
severity: medium
description: Anyone who reaches the service can see and stop applications.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [4040]
tested_with: Spark
http:
  paths: [/]
  product: spark
  match:
    - '<title>[^<]*Spark (Master at|Worker at|Jobs)'
    - 'static/webui\.'
