id: aspnet-trace
name: ASP.NET trace or error log
severity: high
description: The page shows other visitors' requests, including their cookies.
remediation: Allow the page only from loopback, or remove it.
cwe: [CWE-489]
tested_with: Mono
http:
  paths: [/trace.axd, /elmah.axd]
  product: 'asp\.net|microsoft-iis'
  match: ['<h1>Application Trace</h1>|<title>Error log for']
