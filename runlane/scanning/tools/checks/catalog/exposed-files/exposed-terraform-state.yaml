id: exposed-terraform-state
name: Exposed Terraform state
severity: high
description: The web server hands out a description of the infrastructure, including its secrets.
remediation: Remove the file from the document root and rotate every secret in it.
cwe: [CWE-538]
tested_with: Terraform
http:
  paths: [/terraform.tfstate]
  format: json
  match: ['"terraform_version"']
