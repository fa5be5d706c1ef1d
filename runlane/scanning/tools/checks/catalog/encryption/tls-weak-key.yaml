id: tls-weak-key
name: Weak TLS certificate key
severity: medium
description: The key is shorter than 2048 bits (RSA, DSA) or 224 bits (elliptic curves).
remediation: Issue a certificate for a new, longer key.
cwe: [CWE-326]
tested_with: Apache
detector: tls
