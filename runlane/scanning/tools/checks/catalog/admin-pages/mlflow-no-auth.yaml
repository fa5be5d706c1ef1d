id: mlflow-no-auth
name: MLflow without authentication
severity: high
description: Anyone who reaches the service can read and change experiments and models.
remediation: Start the server with `--app-name basic-auth`, and change the administrator's password.
cwe: [CWE-306]
references: ['https://mlflow.org/docs/latest/auth/index.html']
ports: [5000]
tested_with: MLflow
http:
  paths: ['/api/2.0/mlflow/experiments/get?experiment_id=0']
  product: mlflow
  fallback_host: '{{address}}'
  format: json
  match: ['"artifact_location"']
