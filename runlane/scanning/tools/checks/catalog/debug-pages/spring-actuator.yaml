id: spring-actuator
name: Spring Boot Actuator
severity: high
description: The endpoints reveal the application's settings or memory.
remediation: Limit `management.endpoints.web.exposure.include` to health.
cwe: [CWE-306]
nuclei: [springboot-env]
tested_with: Spring Boot
http:
  paths: [/actuator/env, /env]
  format: json
  match:
    - '"propertySources"|"systemProperties"'
