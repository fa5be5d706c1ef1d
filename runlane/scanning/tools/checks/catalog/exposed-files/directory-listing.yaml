id: directory-listing
name: Directory listing
severity: medium
description: The web server lists the files of a directory that has no index page.
remediation: >-
  Turn off directory indexes: `Options -Indexes` in Apache, `autoindex off` in nginx, or no `browse` in Caddy.
cwe: [CWE-548]
references: ['https://httpd.apache.org/docs/current/mod/mod_autoindex.html']
nmap: [http-ls]
nuclei: [dir-listing]
tested_with: Apache, Caddy, Kubelet, Pushgateway, Spark, rclone
http:
  paths: [/]
  applies_to: directories
  detector: listing
