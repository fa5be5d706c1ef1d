id: amqp-default-login
name: RabbitMQ (AMQP) default login
severity: critical
description: The broker accepts the user guest with its default password.
remediation: >-
  Give each client its own user, run `rabbitmqctl delete_user guest`, and remove `loopback_users = none`.
cwe: [CWE-1392]
references: ['https://www.rabbitmq.com/docs/access-control']
client: amqp-get --url amqp://{{endpoint}} -q no-such-queue
ports: [5671, 5672]
services: [amqp]
default_login: true
passwords: [guest]
tested_with: RabbitMQ
# Connection.StartOk, which is answered by Connection.Tune after a successful login.
tcp:
  - send: 'AMQP\0\0\x09\x01'
    expect: '^\x01\0\0.{4}\0\x0a\0\x0a.*\xce$'
    denied: '^AMQP.\x01'
  - send: '\x01\0\0\0\0\0U\0\x0a\0\x0b\0\0\01\x0ccapabilitiesF\0\0\0\x1f\x1cauthentication_failure_closet\x01\x05PLAIN\0\0\0\x0c\0guest\0guest\x05en_US\xce'
    expect: '^\x01\0\0.{4}\0\x0a\0\x1e'
    denied: ACCESS_REFUSED
