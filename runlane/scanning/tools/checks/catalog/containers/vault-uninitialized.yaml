id: vault-uninitialized
name: Uninitialized Vault or OpenBao
severity: high
description: The first visitor can initialize the server and keep its root token.
remediation: Initialize the server, or stop it.
cwe: [CWE-306]
ports: [8200]
tested_with: Vault
http:
  paths: [/v1/sys/init]
  product: 'vault|openbao'
  match: ['^\{"initialized":false\}']
