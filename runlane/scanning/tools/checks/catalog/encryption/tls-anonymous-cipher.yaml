id: tls-anonymous-cipher
name: Anonymous TLS cipher suites
severity: low
description: The service accepts cipher suites in which it does not prove its identity.
remediation: Allow only cipher suites with ECDHE and AES-GCM or ChaCha20.
cwe: [CWE-327]
tested_with: nginx
detector: tls
