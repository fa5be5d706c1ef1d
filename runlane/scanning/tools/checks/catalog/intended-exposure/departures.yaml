# Departures from what a host's owner intends. See docs/guides/declarations.md.

id: unintended-port
name: Port is open, but not intended to be
severity: high
description: The declared exposure of this host does not allow this port, or someone has marked it as private.
remediation: >-
  Listen on a private address, or block the port in a firewall. Docker publishes ports past `ufw`, so use
  `-p 127.0.0.1:PORT:PORT` there. If the port is intended, accept it with `runlane policy exposure review`.
cwe: [CWE-668]
references: ['https://docs.docker.com/engine/network/packet-filtering-firewalls/']
tested_with: nginx, Valkey
detector: declared
---
id: unintended-public-page
name: Site opens without the intended login
severity: high
description: The declared exposure of this host requires a login, and these pages are not among its public paths.
remediation: >-
  Require a login for every path, in the application or in its proxy, as with nginx's `auth_request`. If a page
  is meant to be public, add its path to the declaration.
cwe: [CWE-306]
references: ['https://nginx.org/en/docs/http/ngx_http_auth_request_module.html']
tested_with: nginx
http: {applies_to: pages, detector: login}
---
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
