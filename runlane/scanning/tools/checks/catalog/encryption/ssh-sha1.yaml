id: ssh-sha1
name: SSH with SHA-1 signatures
severity: low
description: The server offers a key exchange or host key algorithm that relies on SHA-1.
remediation: Remove diffie-hellman-group14-sha1 and ssh-rsa from the algorithms.
cwe: [CWE-327]
ports: [22, 2222]
services: [ssh]
tested_with: Dropbear, OpenSSH
detector: ssh
