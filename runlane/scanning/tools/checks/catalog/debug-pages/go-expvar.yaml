id: go-expvar
name: Go debug variables
severity: low
description: The page shows the program's command line and counters.
remediation: Allow the page only from loopback, or remove it.
cwe: [CWE-200]
tested_with: Caddy
http:
  paths: [/debug/vars]
  format: json
  match: ['"cmdline":', '"memstats":']
