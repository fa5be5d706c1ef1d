id: tls-expiring
name: TLS certificate expires soon
severity: low
description: The service's certificate expires within 14 days.
remediation: Renew the certificate and automate future renewals.
references: ['https://www.rfc-editor.org/rfc/rfc5280#section-4.1.2.5']
tested_with: nginx
detector: tls
