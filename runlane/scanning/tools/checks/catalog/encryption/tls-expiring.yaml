id: tls-expiring
name: TLS certificate expires soon
severity: low
description: >-
  The service's certificate expires within 14 days, and less than a quarter of its lifetime is left. The severity
  rises to medium in the second half of that period.
remediation: >-
  Renew the certificate now. If that should be automatic, test it, such as with `certbot renew --dry-run`.
references: ['https://www.rfc-editor.org/rfc/rfc5280#section-4.1.2.5']
tested_with: nginx
detector: tls
