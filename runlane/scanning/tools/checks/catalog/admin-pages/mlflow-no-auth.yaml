id: mlflow-no-auth
name: MLflow without authentication
severity: high
description: Anyone who reaches the service can read and change experiments and models.
remediation: Start the server with `--app-name basic-auth`.
cwe: [CWE-306]
ports: [5000]
tested_with: MLflow
http:
  paths: ['/api/2.0/mlflow/experiments/get?experiment_id=0']
  product: mlflow
  headers:
    Host: '{{address}}'
  format: json
  match: ['"artifact_location"']
