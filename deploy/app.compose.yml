# The queue workers of one application image, for deploy/app.sh. Each image is a Compose project of its own, so that
# deploying it touches neither Runlane's servers nor the workers of other releases.

services:
  worker:
    image: ${APP_IMAGE:?Run deploy/app.sh}
    deploy:
      replicas: ${APP_WORKERS}
    labels:
      runlane.app-of: ${INSTALLATION}
    restart: unless-stopped
    init: true
    # The owner of the volume queue-state.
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
      RUNLANE_LOG_FORMAT: ${RUNLANE_LOG_FORMAT:-json}
      RUNLANE_METRICS_HOST: 127.0.0.1
      RUNLANE_METRICS_PORT: "9464"
      RUNLANE_S3_ENDPOINT: http://s3:8333
      RUNLANE_SECRETS_DIR: /run/secrets
      RUNLANE_STATE_DIR: /var/lib/runlane
      RUNLANE_TEMPORAL_ADDRESS: temporal:7233
    # Like every queue worker, it also runs Runlane's own tasks.
    secrets: [runlane_database_system_url, runlane_secret_keys, runlane_llm_api_key]
    volumes: ["./deploy/files:/etc/runlane:ro,z", "queue-state:/var/lib/runlane"]
    networks: [servers, outside]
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
  servers: {name: "${INSTALLATION}_servers", external: true}
  outside: {name: "${INSTALLATION}_outside", external: true}

volumes:
  queue-state: {name: "${INSTALLATION}_queue-state", external: true}

secrets:
  runlane_database_system_url: {file: ./deploy/secrets/runlane_database_system_url}
  runlane_secret_keys: {file: ./deploy/secrets/runlane_secret_keys}
  runlane_llm_api_key: {file: ./deploy/secrets/runlane_llm_api_key}
