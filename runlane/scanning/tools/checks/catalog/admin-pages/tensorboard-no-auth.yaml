id: tensorboard-no-auth
name: TensorBoard without authentication
severity: medium
description: Anyone who reaches the service can read the training data and logs.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
ports: [6006]
tested_with: TensorBoard
http:
  paths: [/data/environment]
  product: tensorboard
  format: json
  match: ['"data_location"']
