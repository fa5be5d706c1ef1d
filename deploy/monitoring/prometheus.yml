# An example for a Prometheus on the `servers` network of docker-compose.yml.
global:
  scrape_interval: 30s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: runlane
    static_configs:
      - targets: ["lanes:9464", "worker-core:9464", "worker-results:9464", "worker-queue:9464"]

  # Scan workers can reach the API, so its metrics port stays on loopback and the scrape needs a key:
  # runlane key create prometheus --platform --scope platform:metrics
  - job_name: runlane-api
    metrics_path: /v1/platform/metrics
    authorization:
      credentials_file: /run/secrets/runlane_metrics_key
    static_configs:
      - targets: ["api:8300"]
