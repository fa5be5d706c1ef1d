id: haproxy-stats-no-auth
name: HAProxy statistics without authentication
severity: medium
description: Anyone who reaches the service can see the backends and their state.
remediation: Add `stats auth` to the section that has `stats enable`, or bind that section to loopback.
cwe: [CWE-306]
references: ['https://docs.haproxy.org/2.8/configuration.html']
ports: [1936, 8404]
nuclei: [haproxy-status]
tested_with: HAProxy
http:
  paths: [/, /stats, '/haproxy?stats', /haproxy_stats]
  also_at: 'html$'
  match: ['<title>Statistics Report for HAProxy']
