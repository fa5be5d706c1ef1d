id: jupyter-no-auth
name: Jupyter without authentication
severity: critical
description: Anyone who reaches the service can run code and read files.
remediation: Set a token or a password.
cwe: [CWE-306]
ports: [8888, 8889]
nuclei: [jupyter-ipython-unauth]
tested_with: JupyterLab
http:
  paths: [/api/kernelspecs]
  product: jupyter
  format: json
  match: ['"kernelspecs":\s*\{']
