id: cloud-key-in-page
name: Cloud access key in a page or script
severity: high
description: A public page or script contains the ID of a long-lived AWS access key.
remediation: Revoke the secret, and keep its replacement on the server.
cwe: [CWE-798]
nuclei: [aws-access-key-value]
tested_with: nginx
# The pattern leaves out AWS's example keys, and the IDs in signed URLs.
http:
  scope: pages
  match:
    - '(([?&]|&amp;|\\u0026)AWSAccessKeyId=)?\b(?P<evidence>AKIA)[A-Z0-9]{12}([A-LN-Z0-9][A-Z0-9]{3}|M[A-OQ-Z0-9][A-Z0-9]{2}|MP[A-KM-Z0-9][A-Z0-9])([^\w/%&+]|$)'
  ignore: 'XXXX|EXAMPLE|YOUR|AWSAccessKeyId='
