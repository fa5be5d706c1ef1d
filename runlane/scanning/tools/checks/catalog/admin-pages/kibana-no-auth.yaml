id: kibana-no-auth
name: Kibana or OpenSearch Dashboards without authentication
severity: high
description: Anyone who reaches the service can query the connected cluster.
remediation: Enable the cluster's security features.
cwe: [CWE-306]
ports: [5601]
http:
  paths: ['/api/saved_objects/_find?type=config']
  product: 'kibana|opensearch|elastic'
  format: json
  match: ['"saved_objects"']
