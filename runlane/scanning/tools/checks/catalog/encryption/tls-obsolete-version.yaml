id: tls-obsolete-version
name: Obsolete TLS version
severity: medium
description: >-
  The service accepts a protocol version older than TLS 1.2, which depends on broken cryptography.
remediation: Enable only TLS 1.2 and TLS 1.3.
cwe: [CWE-327]
references: ['https://www.rfc-editor.org/rfc/rfc8996']
nuclei: [deprecated-tls]
tested_with: Apache
detector: tls
nmap: [ssl-enum-ciphers]
