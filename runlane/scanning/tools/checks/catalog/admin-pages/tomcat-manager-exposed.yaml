id: tomcat-manager-exposed
name: Tomcat Manager reachable
severity: low
description: Only a password protects the application that deploys code.
remediation: Remove the Manager, or restrict it with a RemoteAddrValve.
cwe: [CWE-668]
ports: [8080, 8443]
tested_with: Tomcat
http:
  paths: [/manager/html]
  product: 'tomcat|coyote'
  status: [401]
  match_headers: 'Tomcat Manager'
