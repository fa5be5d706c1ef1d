id: spring-actuator
name: Spring Boot Actuator
severity: high
description: The endpoints reveal the application's settings or memory.
remediation: >-
  Limit `management.endpoints.web.exposure.include` to health, and rotate any secret that the endpoints
  showed.
cwe: [CWE-306]
references: ['https://docs.spring.io/spring-boot/reference/actuator/endpoints.html']
nuclei: [springboot-env]
tested_with: Spring Boot
# A heap dump is known from the index, because requesting it would pause the application.
http:
  paths: [/actuator/env, /env, /actuator]
  also_at: 'json$'
  format: json
  match:
    - '"propertySources"|"systemProperties"|"heapdump"\s*:\s*\{\s*"href"'
