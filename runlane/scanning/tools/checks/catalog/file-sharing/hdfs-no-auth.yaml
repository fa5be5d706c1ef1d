id: hdfs-no-auth
name: Hadoop HDFS without authentication
severity: high
description: Anyone who reaches the service can read and change files as any user.
remediation: Enable Kerberos authentication.
cwe: [CWE-306]
ports: [9870, 50070]
tested_with: Hadoop
http:
  paths: ['/webhdfs/v1/?op=GETFILESTATUS']
  product: hadoop
  match: ['^\{"FileStatus":']
