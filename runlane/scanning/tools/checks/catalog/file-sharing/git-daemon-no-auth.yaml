id: git-daemon-no-auth
name: Git daemon without authentication
severity: medium
description: Anyone who reaches the service can clone the exported repositories.
remediation: Serve private repositories over SSH or HTTPS instead.
cwe: [CWE-306]
ports: [9418]
services: [git]
values:
  - '0016git-upload-pack /\0'
  - '001agit-upload-pack /repo\0'
  - '001dgit-upload-pack /project\0'
  - '0019git-upload-pack /app\0'
  - '0019git-upload-pack /src\0'
tested_with: Git
# The protocol cannot list repositories, so only common names are found.
tcp:
  - send: '{{value}}'
    expect: '^[0-9a-f]{44,68} '
    denied: '^[0-9a-f]{4}ERR '
