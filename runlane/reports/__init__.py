"""Reports of a run, a target or a workspace, in HTML, JSON, CSV and SARIF."""
