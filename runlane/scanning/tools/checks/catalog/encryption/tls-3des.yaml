id: tls-3des
name: TLS cipher suites with 3DES
severity: low
description: The service accepts 3DES, whose small blocks leak data in long connections.
remediation: Allow only cipher suites with ECDHE and AES-GCM or ChaCha20.
cwe: [CWE-327]
tested_with: GnuTLS
detector: tls
