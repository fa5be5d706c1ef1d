id: unintended-port
name: Port is open, but not intended to be
severity: high
description: The declared exposure of this host does not allow this port, or someone has marked it as private.
remediation: >-
  Listen on a private address, or block the port in a firewall. Docker publishes ports past `ufw`, so use
  `-p 127.0.0.1:PORT:PORT` there. If the port is intended, accept it with `runlane policy exposure review`.
cwe: [CWE-668]
references: ['https://docs.docker.com/engine/network/packet-filtering-firewalls/']
tested_with: nginx
detector: declared
