id: cloud-key-in-page
name: Cloud access key in a page or script
severity: high
description: A public page or script contains the ID of a long-lived AWS access key.
remediation: >-
  Deactivate the key with `aws iam update-access-key`, review its use in CloudTrail, and give browsers
  presigned URLs instead.
cwe: [CWE-798]
references: ['https://docs.aws.amazon.com/IAM/latest/UserGuide/id_credentials_access-keys.html']
nuclei: [aws-access-key-value]
tested_with: nginx
# The pattern leaves out AWS's example keys, and the IDs in signed URLs.
http:
  applies_to: pages
  match:
    - '(([?&]|&amp;|\\u0026)AWSAccessKeyId=)?\b(?P<value>(?P<evidence>(?P<secret_AWS_access_key_ID>AKIA)[A-Z0-9]{4})[A-Z0-9]{8}([A-LN-Z0-9][A-Z0-9]{3}|M[A-OQ-Z0-9][A-Z0-9]{2}|MP[A-KM-Z0-9][A-Z0-9]))([^\w/%&+]|$)'
  ignore: 'XXXX|EXAMPLE|YOUR|AWSAccessKeyId='
