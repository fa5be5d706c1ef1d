id: haproxy-stats-no-auth
name: HAProxy statistics without authentication
severity: medium
description: Anyone who reaches the service can see the backends and their state.
remediation: Add `stats auth`.
cwe: [CWE-306]
ports: [1936, 8404]
nuclei: [haproxy-status]
tested_with: HAProxy
http:
  paths: [/, /stats, '/haproxy?stats', /haproxy_stats]
  match: ['<title>Statistics Report for HAProxy']
