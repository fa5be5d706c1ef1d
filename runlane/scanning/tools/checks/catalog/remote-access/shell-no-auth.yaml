id: shell-no-auth
name: Command shell without authentication
severity: critical
description: >-
  Anyone who reaches the service can run commands, because it shows a shell prompt without a login.
remediation: Stop the service, and find out who started it.
cwe: [CWE-306]
ports: [23, 1524, 2323, 4444]
services: [telnet]
tested_with: BusyBox telnetd, GNU telnetd
detector: shell
