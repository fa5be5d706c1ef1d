id: etcd-no-auth
name: etcd without authentication
severity: critical
description: >-
  Anyone who reaches the service can read and change every key, including the secrets of a cluster.
remediation: >-
  Require client certificates with `--client-cert-auth`, or run `etcdctl auth enable`. Then rotate the stored
  secrets.
cwe: [CWE-306]
references: ['https://etcd.io/docs/v3.5/op-guide/security/']
ports: [2379]
tested_with: etcd
http:
  paths: [/v3/kv/range]
  product: etcd
  method: POST
  body: '{"key":"AA==","count_only":true}'
  format: json
  match: ['"cluster_id"', '"revision"']
