id: jdwp-no-auth
name: Java debugger (JDWP) without authentication
severity: critical
description: Anyone who reaches the service can run code in the Java process.
remediation: Remove `-agentlib:jdwp` from the Java options, or give it `address=127.0.0.1:5005`.
cwe: [CWE-306]
references: ['https://docs.oracle.com/javase/8/docs/technotes/guides/jpda/conninv.html']
client: jdb -attach {{endpoint}}
ports: [5005, 8787]
services: [jdwp]
nmap: [jdwp-version]
tested_with: Java
# The handshake, then the Version command.
tcp:
  - send: JDWP-Handshake
    expect: '^JDWP-Handshake'
  - send: '\0\0\0\x0b\0\0\0\x01\0\x01\x01'
    expect: '\0\0\0\x01\x80\0\0'
