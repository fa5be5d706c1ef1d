id: rabbitmq-default-login
name: RabbitMQ management default login
severity: critical
description: RabbitMQ management accepts the password from its default configuration or its documentation.
remediation: Change the password, or delete the account.
cwe: [CWE-1392]
ports: [15672]
nuclei: [rabbitmq-default-login]
default_login: true
values: ['guest:guest']
tested_with: RabbitMQ
http:
  paths: [/api/whoami]
  product: rabbitmq
  match: ['"name":"guest"']
