# The configuration of the service `prometheus` in docker-compose.yml.
global:
  scrape_interval: 30s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: runlane
    static_configs:
      - targets: ["api:9464", "gateway:9464", "lanes:9464", "worker-core:9464", "worker-results:9464", "worker-queue:9464"]

  - job_name: temporal
    static_configs:
      - targets: ["temporal:9464"]
