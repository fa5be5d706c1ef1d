id: zookeeper-no-auth
name: ZooKeeper without authentication
severity: high
description: >-
  Anyone who reaches the service can list the stored nodes, which often hold configuration and secrets.
remediation: Require SASL with `sessionRequireClientSASLAuth`, and set ACLs on the nodes.
cwe: [CWE-306]
references: ['https://zookeeper.apache.org/doc/current/zookeeperAdmin.html']
client: zkCli.sh -server {{endpoint}} ls /
ports: [2181]
services: [zookeeper]
nuclei: [exposed-zookeeper]
tested_with: ZooKeeper
# A session of four seconds, then getChildren of the root.
tcp:
  - send: '\0\0\0,\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x0f\xa0\0\0\0\0\0\0\0\0\0\0\0\x10\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0'
    expect: '^\0\0\0[\x24\x25]\0\0\0\0'
  - send: '\0\0\0\x0e\0\0\0\x01\0\0\0\x08\0\0\0\x01/\0'
    expect: '^.{4}\0\0\0\x01.{8}\0\0\0\0'
    denied: '^.{16}\xff\xff\xff[\x9a\x84\x8d]|^$'
