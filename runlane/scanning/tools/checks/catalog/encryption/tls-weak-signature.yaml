id: tls-weak-signature
name: Weak TLS certificate signature
severity: medium
description: The certificate is signed with MD5 or SHA-1, which allow forgeries.
remediation: Issue a certificate that is signed with SHA-256.
cwe: [CWE-328]
tested_with: nginx
detector: tls
