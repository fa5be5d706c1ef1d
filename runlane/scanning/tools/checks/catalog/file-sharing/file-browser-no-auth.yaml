id: file-browser-no-auth
name: Web file browser without authentication
severity: medium
description: Anyone who reaches the service can list and download the files.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
tested_with: SeaweedFS
http:
  paths: [/]
  absent: 'type="password"'
  match: ['(?P<evidence><title>SeaweedFS Filer|>miniserve</a>/\d|__dufs_v|<title>Files within [^<]*(/|&#47;)<|/\.cpr/(w/)?browser\.js)']
