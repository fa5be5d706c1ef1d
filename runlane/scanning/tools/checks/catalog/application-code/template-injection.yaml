id: template-injection
name: Parameter that is evaluated as a template
severity: critical
description: >-
  The application calculates an expression in a parameter, which usually lets a visitor run code on the
  server.
remediation: >-
  Pass the value to the template as a variable, instead of building the text for `render_template_string` or
  the like.
cwe: [CWE-1336]
references: ['https://cwe.mitre.org/data/definitions/1336.html']
tested_with: PHP
values: ['runlane{{7*191}}runlane${7*191}']
intrusive: true
http:
  applies_to: pages
  detector: parameters
  status: [200, 400, 404]
  match: ['(?P<evidence>runlane1,?337)']
