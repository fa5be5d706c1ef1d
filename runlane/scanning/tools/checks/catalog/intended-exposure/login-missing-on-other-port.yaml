id: login-missing-on-other-port
name: Site asks for a login on one port, but not on another
severity: medium
description: >-
  The host's main site asks for a login, but this port serves a page without one. That happens when an
  application is reachable past the proxy that protects it. It is not verified that both are one application.
remediation: >-
  Let the application listen on `127.0.0.1` only, or require the login on this port too. If the page is meant to
  be public, accept it with `runlane policy exposure review`.
cwe: [CWE-288]
references: ['https://cwe.mitre.org/data/definitions/288.html']
tested_with: nginx
possible: true
http: {applies_to: pages, detector: login}
