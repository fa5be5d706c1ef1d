id: tls-weak-cipher
name: Weak TLS cipher suites
severity: medium
description: The service accepts NULL, export, RC4, IDEA or single DES cipher suites.
remediation: Allow only cipher suites with ECDHE and AES-GCM or ChaCha20.
cwe: [CWE-327]
tested_with: nginx
detector: tls
