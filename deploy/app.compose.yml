# The queue workers of one application image, for deploy/app.sh. Each image is a Compose project of its own, so that
# deploying it touches neither Runlane's servers nor the workers of other releases.
#
# A step can use whatever its container holds. The container therefore gets one credential and no shared volume, and
# reaches no server except PostgreSQL and the API. The service worker-tasks in docker-compose.yml is its counterpart.

services:
  worker:
    image: ${APP_IMAGE:?Run deploy/app.sh}
    deploy:
      replicas: ${APP_WORKERS}
    labels:
      runlane.app-of: ${INSTALLATION}
      runlane.credential: ${APP_CREDENTIAL}
      runlane.workspaces: ${APP_WORKSPACES}
    restart: unless-stopped
    init: true
    user: "10001:10001"
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # Longer than the drain timeout.
    stop_grace_period: 60s
    logging:
      driver: json-file
      options: {max-size: 10m, max-file: "5"}
    env_file: ["${SETTINGS_FILE}", "${APP_ENV_FILE}"]
    environment:
      HOME: /tmp
      RUNLANE_API_URL: http://api:8300
      RUNLANE_CA_FILE: ${RUNLANE_CA_FILE:+/run/secrets/worker_ca.pem}
      RUNLANE_LOG_FORMAT: ${RUNLANE_LOG_FORMAT:-json}
      RUNLANE_METRICS_HOST: 127.0.0.1
      RUNLANE_METRICS_PORT: "9464"
      RUNLANE_SECRETS_DIR: /run/secrets
      # Survives a restart, so that the worker recovers the items of the crashed one at once.
      RUNLANE_STATE_DIR: /tmp/runlane
      # Never contacted. It tells the worker that Temporal does the queue's housekeeping.
      RUNLANE_TEMPORAL_ADDRESS: temporal:7233
    secrets: [runlane_database_worker_url, worker_ca.pem]
    networks: [applications, outside]
    extra_hosts: ["host.docker.internal:host-gateway"]
    healthcheck:
      test:
        - CMD
        - bash
        - -c
        - >-
          exec 3<>/dev/tcp/127.0.0.1/9464
          && printf 'GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' >&3
          && read -r _ status _ <&3 && [ "$$status" = 200 ]
      interval: 5s
      timeout: 10s
      retries: 6
      start_period: 180s

networks:
  applications: {name: "${INSTALLATION}_applications", external: true}
  # Not the installation's network of that name, on which Runlane's own workers serve their metrics.
  outside: {}

secrets:
  runlane_database_worker_url: {file: "./deploy/secrets/applications/${APP_CREDENTIAL}"}
  worker_ca.pem: {file: ./deploy/secrets/worker_ca.pem}
