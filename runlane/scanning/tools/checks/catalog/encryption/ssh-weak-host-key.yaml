id: ssh-weak-host-key
name: Weak SSH host key
severity: medium
description: The server's RSA host key is shorter than 2048 bits.
remediation: Generate a new host key, preferably Ed25519.
cwe: [CWE-326]
ports: [22, 2222]
services: [ssh]
tested_with: Dropbear, OpenSSH
detector: ssh
