id: ldap-cleartext
name: LDAP without encryption
severity: medium
description: The server does not offer StartTLS, so passwords and directory entries cross the network in clear text.
remediation: >-
  Install a server certificate and require TLS. In OpenLDAP, set `TLSCertificateFile`, `TLSCertificateKeyFile`
  and `security tls=1`.
cwe: [CWE-319]
references: ['https://www.rfc-editor.org/rfc/rfc4513#section-3']
client: ldapwhoami -x -ZZ -H ldap://{{endpoint}}
ports: [389, 1389, 3268]
services: [ldap]
plaintext_only: true
tested_with: OpenLDAP
# A StartTLS request, and the result protocolError, unavailable or unwillingToPerform.
tcp:
  - send: '\x30\x1d\x02\x01\x01\x77\x18\x80\x161.3.6.1.4.1.1466.20037'
    expect: '^\x30.{1,5}\x02\x01\x01\x78.{1,5}\x0a\x01[\x02\x34\x35]'
    denied: '^\x30.{1,5}\x02\x01\x01\x78.{1,5}\x0a\x01[\0\x0d]'
