id: jenkins-no-auth
name: Jenkins without authentication
severity: high
description: Anyone who reaches the service can read jobs and build logs.
remediation: Remove the permissions of anonymous users.
cwe: [CWE-306]
ports: [8080]
nuclei: [unauthenticated-jenkins]
http:
  paths: ['/api/json?tree=mode']
  product: jenkins
  format: json
  match: ['"_class":"hudson\.model\.Hudson"']
