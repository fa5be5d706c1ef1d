id: exposed-terraform-state
name: Exposed Terraform state
severity: critical
description: The web server hands out a description of the infrastructure, including its secrets.
remediation: Delete the file, keep the state in a remote `backend`, and rotate every secret in it.
cwe: [CWE-538]
references: ['https://developer.hashicorp.com/terraform/language/state/sensitive-data']
tested_with: Terraform
http:
  paths: [/terraform.tfstate]
  also_at: '\.tfstate|^\s*\{\s*"version":\s*\d+,\s*"terraform_version"'
  format: json
  match: ['"terraform_version"']
