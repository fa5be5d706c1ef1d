id: api-description-exposed
name: Public OpenAPI description
severity: info
description: >-
  Anyone can list the API's operations and their parameters. This is no weakness if the API is meant for the
  public.
remediation: >-
  Turn the description off in production, such as with FastAPI's `openapi_url=None` or
  `springdoc.api-docs.enabled=false`, or require a login for it.
cwe: [CWE-200]
references: ['https://owasp.org/API-Security/editions/2023/en/0xa9-improper-inventory-management/']
http:
  paths: [/openapi.json, /swagger.json, /v3/api-docs, /swagger/v1/swagger.json]
  product: 'swagger|openapi|redoc\b|uvicorn'
  format: file
  match:
    - '"(openapi|swagger)"\s*:\s*"\d|(?m)^(openapi|swagger): *\W?\d'
    - '"paths"\s*:|(?m)^paths:'
