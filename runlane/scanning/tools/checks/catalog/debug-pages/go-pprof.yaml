id: go-pprof
name: Go profiler (pprof)
severity: low
description: The endpoints show the program's command line and stacks, and can slow it down.
remediation: Allow the page only from loopback, or remove it.
cwe: [CWE-489]
ports: [6060]
nuclei: [go-pprof-debug]
tested_with: Alertmanager
http:
  paths: [/debug/pprof/]
  match: ['<title>/debug/pprof/</title>']
