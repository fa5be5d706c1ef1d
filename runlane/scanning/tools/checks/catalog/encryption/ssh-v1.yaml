id: ssh-v1
name: SSH protocol 1
severity: high
description: The server accepts SSH 1, whose sessions can be decrypted and altered.
remediation: Allow only protocol 2.
cwe: [CWE-327]
ports: [22, 2222]
services: [ssh]
nmap: [sshv1]
detector: ssh
