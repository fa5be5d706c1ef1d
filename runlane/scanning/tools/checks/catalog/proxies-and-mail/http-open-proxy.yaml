id: http-open-proxy
name: Open HTTP proxy
severity: high
description: >-
  The proxy forwards requests without authentication, which can open a way into internal networks.
remediation: >-
  Admit only known clients. In Squid, end the rules with `http_access deny all`. In Tinyproxy, set `Allow` or
  `BasicAuth`.
cwe: [CWE-441]
references: ['https://wiki.squid-cache.org/SquidFaq/SecurityPitfalls']
ports: [3128, 8118, 8888]
services: [http]
nmap: [http-open-proxy]
tested_with: Squid, Tinyproxy
# The name cannot exist, so no third party is contacted. Only an open proxy tries to resolve it.
tcp:
  - send: 'GET http://runlane.invalid/ HTTP/1.0\r\nHost: runlane.invalid\r\n\r\n'
    expect: '(?i)^HTTP/1\.. (404 No such domain.*Privoxy|5\d\d (Host Not Found|Cannot find server)|5\d\d.*(?P<evidence>ERR_DNS_FAIL|ERR_READ_ERROR|Unable to connect.*tinyproxy|lookup[^\n]{0,40}runlane\.invalid|mitmproxy.*Name or service not known))'
    denied: '(?i)^HTTP/1\.. ([23]|40[^48]|4[13-9]|42[^59]|404 Not Found|404.*</html>)|^\s*<.*</html>'
