id: jenkins-script-no-auth
name: Jenkins script console without authentication
severity: critical
description: Anyone who reaches the service can run code on the controller.
remediation: Enable security, and remove the permissions of anonymous users.
cwe: [CWE-306]
ports: [8080]
nuclei: [jenkins-script]
http:
  paths: [/script]
  product: jenkins
  match: ['println\(Jenkins\.instance']
  match_headers: x-jenkins
