id: solr-no-auth
name: Apache Solr without authentication
severity: high
description: Anyone who reaches the service can read and reconfigure every core.
remediation: Enable an authentication plugin in security.json.
cwe: [CWE-306]
ports: [8983]
tested_with: Solr
http:
  paths: ['/solr/admin/cores?wt=json']
  product: solr
  format: json
  match: ['"responseHeader"', '"initFailures"']
