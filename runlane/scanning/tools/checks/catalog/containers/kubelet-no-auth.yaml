id: kubelet-no-auth
name: Kubelet API without authentication
severity: critical
description: >-
  Anyone who reaches the service can read the pods and their environment, and on the main port run commands
  in them.
remediation: Disable anonymous authentication and the read-only port.
cwe: [CWE-306]
ports: [10250, 10255]
nuclei: [kubelet-pods]
tested_with: Kubelet
http:
  paths: [/pods]
  product: kubelet
  format: json
  match: ['"kind":\s*"PodList"']
