id: s3-public-listing
name: S3 storage without authentication
severity: high
description: Anyone can list the buckets or objects of an S3-compatible store.
remediation: Configure access keys and remove anonymous bucket policies.
cwe: [CWE-306]
ports: [8333, 9000]
tested_with: MinIO
http:
  paths: [/, /public/, /backup/, /backups/, /data/, /uploads/]
  product: 'minio|amazons3|seaweed'
  format: file
  match: ['<ListBucketResult|<ListAllMyBucketsResult.*<Bucket>']
