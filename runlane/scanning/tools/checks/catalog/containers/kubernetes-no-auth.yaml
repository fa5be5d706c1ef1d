id: kubernetes-no-auth
name: Kubernetes API without authentication
severity: critical
description: Anyone who reaches the service can read the cluster's resources.
remediation: Set --anonymous-auth=false, and remove the role bindings of anonymous users.
cwe: [CWE-306]
ports: [6443, 8001, 16443]
tested_with: Kubernetes
http:
  paths: ['/api/v1/namespaces?limit=1']
  product: kubernetes
  format: json
  match: ['"kind":\s*"NamespaceList"']
