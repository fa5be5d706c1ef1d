id: airflow-no-auth
name: Apache Airflow without authentication
severity: high
description: Anyone who reaches the service can inspect and trigger workflows.
remediation: Configure an authentication backend, and remove the public role.
cwe: [CWE-306]
tested_with: Airflow
http:
  paths: ['/api/v1/dags?limit=1', '/api/v2/dags?limit=1']
  product: airflow
  format: json
  match: ['"dags"', '"total_entries"']
