id: checkmk-agent-no-auth
name: Checkmk agent without authentication
severity: medium
description: Anyone who reaches the service can read the host's processes and configuration.
remediation: Register the agent for TLS, or set `only_from`.
cwe: [CWE-306]
ports: [6556]
services: [checkmk]
tcp:
  - expect: '<<<check_mk>>>'
    denied: '^16$'
