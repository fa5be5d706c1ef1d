id: repository-browser-no-auth
name: Source repository browser without authentication
severity: medium
description: Anyone who reaches the service can read the source code and its history.
remediation: Put it behind a proxy that requires a login, or bind it to a private interface.
cwe: [CWE-306]
tested_with: Mercurial
http:
  paths: [/]
  product: 'gitweb|cgit|mercurial|subversion'
  match:
    - '(?P<evidence>name=.generator. content=.(gitweb|cgit)|static/hgicon\.png|Powered by <a href="http://subversion)'
