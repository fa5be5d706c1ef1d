id: unclaimed-bucket
name: Site served from a storage bucket that does not exist
severity: high
description: >-
  The name leads to a cloud storage bucket that has been deleted. Anyone who creates a bucket of that name
  serves their own content here.
remediation: Delete the `CNAME` record or the proxy's route, or create the bucket in your own account.
cwe: [CWE-672]
references: ['https://github.com/EdOverflow/can-i-take-over-xyz']
http:
  paths: [/]
  also_at: '\.m?js '
  names_only: true
  status: [404]
  # Only a public provider lets a stranger create the bucket.
  match_headers: '(?im)^(server: (AmazonS3|UploadServer|AliyunOSS|tencent-cos)|x-(amz-cf-id|guploader-uploadid|oss-request-id):)'
  match: ['(<Code>|<li>Code: )(?P<evidence>NoSuchBucket)<']
