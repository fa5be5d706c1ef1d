id: yarn-no-auth
name: Hadoop YARN without authentication
severity: critical
description: Anyone who reaches the service can run programs on the cluster.
remediation: Enable Kerberos authentication.
cwe: [CWE-306]
ports: [8088]
tested_with: Hadoop
http:
  paths: [/ws/v1/cluster/info]
  product: 'hadoop|yarn'
  format: file
  match: [resourceManagerVersion]
