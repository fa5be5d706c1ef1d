id: ssh-sha1
name: SSH with SHA-1 signatures
severity: info
description: The server offers a key exchange or host key algorithm that relies on SHA-1.
remediation: >-
  In sshd_config, remove diffie-hellman-group14-sha1 from `KexAlgorithms` and ssh-rsa from
  `HostKeyAlgorithms`.
cwe: [CWE-327]
references: ['https://www.rfc-editor.org/rfc/rfc9142']
ports: [22, 2222]
services: [ssh]
tested_with: Dropbear, OpenSSH
detector: ssh
