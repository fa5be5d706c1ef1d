# Runlane and its backing servers on one machine.
#
#   deploy/make-secrets.sh && docker compose up --build --detach
#
# Only the API (127.0.0.1:8300) and the Temporal Web UI (127.0.0.1:8233) are published. The UI shows all
# workspaces, so it is for operators only. Passwords are files in deploy/secrets.
#
# To add a scan worker once the API is up, create a key with the scope worker:join (`runlane key create`), put it
# into deploy/secrets/runlane_worker_enrollment_key, then `docker compose --profile scan up --detach`.
# For scan workers on other hosts, see docs/operations/remote-workers.md.

x-product: &product
  image: runlane:${RUNLANE_TAG:-0.1.0}
  build: .
  init: true
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: [/tmp]
  restart: unless-stopped
  stop_grace_period: 40s
  networks: [servers]
  healthcheck:
    test:
      - CMD
      - python
      - -P
      - -c
      - import urllib.request; urllib.request.urlopen("http://127.0.0.1:9464/readyz", timeout=8)
    interval: 15s
    timeout: 10s
    retries: 4
    start_period: 30s

x-addresses: &addresses
  RUNLANE_METRICS_PORT: "9464"
  # Tracing is off unless an endpoint is set.
  OTEL_EXPORTER_OTLP_ENDPOINT: ${OTEL_EXPORTER_OTLP_ENDPOINT:-}
  OTEL_TRACES_SAMPLER: ${OTEL_TRACES_SAMPLER:-parentbased_traceidratio}
  OTEL_TRACES_SAMPLER_ARG: ${OTEL_TRACES_SAMPLER_ARG:-1}
  RUNLANE_S3_ENDPOINT: http://s3:8333
  RUNLANE_TEMPORAL_ADDRESS: temporal:7233

# The metrics port does not authenticate, so it stays on loopback in services that scan workers can reach.
x-scraped: &scraped
  RUNLANE_METRICS_HOST: 0.0.0.0

x-model: &model
  RUNLANE_LLM_URL: ${RUNLANE_LLM_URL:-}
  RUNLANE_LLM_MODEL: ${RUNLANE_LLM_MODEL:-default}

services:
  # --- servers

  postgres:
    image: postgres:18.6
    # Shared with Temporal. See the connection budget in docs/operations/managed-services.md.
    command: [postgres, -c, max_connections=300]
    environment:
      POSTGRES_USER: postgres
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres_password
      POSTGRES_INITDB_ARGS: --encoding=UTF8 --locale=C --locale-provider=builtin --builtin-locale=C.UTF-8
    secrets:
      - postgres_password
      - postgres_owner_password
      - postgres_api_password
      - postgres_system_password
      - temporal_password
    volumes:
      - postgres-data:/var/lib/postgresql
      - ./deploy/postgres-init.sh:/docker-entrypoint-initdb.d/10-runlane.sh:ro
      - ./runlane/embedded/postgres-init.sql:/opt/runlane/postgres-init.sql:ro
    shm_size: 256mb
    stop_signal: SIGINT
    restart: unless-stopped
    networks: [servers]
    healthcheck:
      # Check over TCP, because the server listens only on a socket during initialization.
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, runlane, --dbname, runlane]
      interval: 5s
      timeout: 3s
      retries: 12
      start_period: 60s

  valkey:
    image: valkey/valkey:9.1.1-alpine
    command:
      - valkey-server
      - /run/secrets/valkey.conf
      - --appendonly
      - "yes"
      - --appendfsync
      - everysec
      - --save
      - ""
      - --maxmemory-policy
      - noeviction
    secrets: [valkey.conf, redis_password]
    volumes: ["valkey-data:/data"]
    restart: unless-stopped
    networks: [servers]
    healthcheck:
      test: [CMD-SHELL, 'REDISCLI_AUTH="$$(cat /run/secrets/redis_password)" valkey-cli ping | grep -q PONG']
      interval: 5s
      timeout: 3s
      retries: 12

  s3:
    image: chrislusf/seaweedfs:4.47
    command:
      - server
      # The master, volume server and filer do not authenticate, so they listen on loopback only.
      - -ip=127.0.0.1
      - -ip.bind=127.0.0.1
      - -s3
      - -s3.ip.bind=0.0.0.0
      - -s3.port=8333
      - -s3.port.iceberg=0
      - -s3.config=/run/secrets/s3.json
    secrets: [s3.json]
    volumes: ["s3-data:/data"]
    restart: unless-stopped
    networks: [servers]
    healthcheck:
      test: [CMD, wget, -q, --spider, "http://127.0.0.1:8333/healthz"]
      interval: 5s
      timeout: 3s
      retries: 12
      start_period: 20s

  # Forwards only the S3 port to scan workers. SeaweedFS always opens a gRPC port on the same address, and
  # that port accepts new administrator credentials without authentication.
  s3-proxy:
    image: nginx:1.28.0-alpine
    user: nginx
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    sysctls:
      net.ipv4.ip_forward: 0
    tmpfs: [/tmp]
    volumes: ["./deploy/s3-proxy.conf:/etc/nginx/nginx.conf:ro"]
    restart: unless-stopped
    networks: [servers, scan]

  temporal-schema:
    image: temporalio/admin-tools:1.32.0
    entrypoint: [/bin/sh, /opt/runlane/temporal-schema.sh]
    environment:
      POSTGRES_SEEDS: postgres
    secrets: [temporal_password]
    volumes: ["./deploy/temporal-schema.sh:/opt/runlane/temporal-schema.sh:ro"]
    restart: on-failure
    networks: [servers]
    depends_on:
      postgres:
        condition: service_healthy

  temporal:
    image: temporalio/server:1.32.0
    entrypoint:
      - /bin/sh
      - -c
      - POSTGRES_PWD="$$(cat /run/secrets/temporal_password)"; export POSTGRES_PWD; exec /etc/temporal/entrypoint.sh
    environment:
      DB: postgres12
      DB_PORT: "5432"
      POSTGRES_SEEDS: postgres
      POSTGRES_USER: temporal
      BIND_ON_IP: 0.0.0.0
      # Temporal has no authorizer here. Scan workers reach it only through the gateway.
      TEMPORAL_ALLOW_NO_AUTH: "true"
      # Cannot be changed once there is data.
      NUM_HISTORY_SHARDS: "512"
      LOG_LEVEL: warn
      DYNAMIC_CONFIG_FILE_PATH: /opt/runlane/temporal-dynamicconfig.yaml
    secrets: [temporal_password]
    volumes: ["./deploy/temporal-dynamicconfig.yaml:/opt/runlane/temporal-dynamicconfig.yaml:ro"]
    restart: unless-stopped
    networks: [servers]
    depends_on:
      temporal-schema:
        condition: service_completed_successfully
    healthcheck:
      test: [CMD, nc, -z, 127.0.0.1, "7233"]
      interval: 5s
      timeout: 3s
      retries: 24
      start_period: 30s

  temporal-namespace:
    image: temporalio/admin-tools:1.32.0
    entrypoint: [/bin/sh, /opt/runlane/temporal-namespace.sh]
    environment:
      TEMPORAL_ADDRESS: temporal:7233
    volumes: ["./deploy/temporal-namespace.sh:/opt/runlane/temporal-namespace.sh:ro"]
    restart: on-failure
    networks: [servers]
    depends_on:
      temporal:
        condition: service_healthy

  temporal-ui:
    image: temporalio/ui:2.54.1
    environment:
      TEMPORAL_ADDRESS: temporal:7233
      TEMPORAL_DISABLE_WRITE_ACTIONS: "true"
    restart: unless-stopped
    networks: [servers]
    depends_on:
      temporal-namespace:
        condition: service_completed_successfully

  temporal-ui-proxy:
    image: nginx:1.28.0-alpine
    user: nginx
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    tmpfs: [/tmp]
    volumes: ["./deploy/temporal-ui-proxy.conf:/etc/nginx/nginx.conf:ro"]
    ports: ["127.0.0.1:8233:8080"]
    restart: unless-stopped
    networks: [servers, published]

  # --- Runlane

  migrate:
    <<: *product
    command: [migrate]
    healthcheck:
      disable: true
    restart: on-failure
    environment:
      <<: *addresses
      RUNLANE_ENABLE_NOOP_TOOL: ${RUNLANE_ENABLE_NOOP_TOOL:-false}
    secrets: [runlane_database_url, runlane_database_system_url, runlane_s3_access_key, runlane_s3_secret_key]
    depends_on:
      postgres:
        condition: service_healthy
      s3:
        condition: service_healthy

  api:
    <<: *product
    command: [api]
    environment:
      <<: [*addresses, *model]
      RUNLANE_API_HOST: 0.0.0.0
      RUNLANE_API_TRUSTED_PROXIES: ${RUNLANE_API_TRUSTED_PROXIES:-}
      RUNLANE_OIDC_ISSUER: ${RUNLANE_OIDC_ISSUER:-}
      RUNLANE_OIDC_CLIENT_ID: ${RUNLANE_OIDC_CLIENT_ID:-}
      RUNLANE_PUBLIC_URL: ${RUNLANE_PUBLIC_URL:-http://127.0.0.1:8300}
      RUNLANE_API_URL: http://api:8300
      RUNLANE_OUTBOUND_ALLOWED_NETWORKS: ${RUNLANE_OUTBOUND_ALLOWED_NETWORKS:-}
      # The addresses that scan workers use. The S3 address is part of each upload signature.
      RUNLANE_S3_PUBLIC_URL: ${RUNLANE_S3_PUBLIC_URL:-http://s3-proxy:8333}
      RUNLANE_GATEWAY_PUBLIC_ADDRESS: ${RUNLANE_GATEWAY_PUBLIC_ADDRESS:-gateway:7243}
    secrets:
      - runlane_database_api_url
      - runlane_database_system_url
      - runlane_key_pepper
      - runlane_secret_keys
      - runlane_redis_url
      - runlane_s3_access_key
      - runlane_s3_secret_key
    ports: ["127.0.0.1:8300:8300"]
    networks: [servers, scan, published]
    depends_on:
      migrate:
        condition: service_completed_successfully
      s3:
        condition: service_healthy
    healthcheck:
      test:
        - CMD
        - python
        - -P
        - -c
        - import urllib.request; urllib.request.urlopen("http://127.0.0.1:8300/readyz", timeout=3)
      interval: 5s
      timeout: 5s
      retries: 12
      start_period: 15s

  # Scan workers reach Temporal only through the gateway, which limits them to their own tasks.
  gateway:
    <<: *product
    command: [gateway]
    environment:
      <<: *addresses
      RUNLANE_GATEWAY_HOST: 0.0.0.0
    secrets: [runlane_database_system_url, runlane_key_pepper]
    networks: [servers, scan]
    depends_on:
      migrate:
        condition: service_completed_successfully
      temporal-namespace:
        condition: service_completed_successfully

  lanes:
    <<: *product
    command: [lanes]
    environment:
      <<: [*addresses, *scraped]
    secrets: [runlane_database_system_url, runlane_redis_url]
    depends_on:
      migrate:
        condition: service_completed_successfully
      valkey:
        condition: service_healthy
      temporal-namespace:
        condition: service_completed_successfully

  worker-core:
    <<: *product
    command: [worker, core]
    environment:
      <<: [*addresses, *scraped]
    secrets: [runlane_database_system_url]
    depends_on:
      migrate:
        condition: service_completed_successfully
      temporal-namespace:
        condition: service_completed_successfully

  worker-results:
    <<: *product
    command: [worker, results]
    environment:
      <<: [*addresses, *scraped]
      RUNLANE_OUTBOUND_ALLOWED_NETWORKS: ${RUNLANE_OUTBOUND_ALLOWED_NETWORKS:-}
      RUNLANE_WORK_AGING_INTERVAL_S: ${RUNLANE_WORK_AGING_INTERVAL_S:-0}
      RUNLANE_WORK_AGING_MAX_PRIORITY: ${RUNLANE_WORK_AGING_MAX_PRIORITY:-10}
    secrets: [runlane_database_system_url, runlane_secret_keys, runlane_s3_access_key, runlane_s3_secret_key]
    # Needs outbound access to deliver to integrations.
    networks: [servers, outside]
    depends_on:
      migrate:
        condition: service_completed_successfully
      s3:
        condition: service_healthy
      temporal-namespace:
        condition: service_completed_successfully

  worker-queue:
    <<: *product
    command: [worker, queue]
    environment:
      <<: [*addresses, *model, *scraped]
      RUNLANE_OUTBOUND_ALLOWED_NETWORKS: ${RUNLANE_OUTBOUND_ALLOWED_NETWORKS:-}
      RUNLANE_WORK_SLOTS: ${RUNLANE_WORK_SLOTS:-8}
      RUNLANE_WORK_MAX_PREFETCH: ${RUNLANE_WORK_MAX_PREFETCH:-256}
      RUNLANE_WORK_EXTRACTION_SLOTS: ${RUNLANE_WORK_EXTRACTION_SLOTS:-}
    secrets: [runlane_database_system_url]
    # Lets a restarted worker recover the items of the crashed one at once.
    volumes: ["queue-state:/var/lib/runlane"]
    # Handlers may call external services.
    networks: [servers, outside]
    # Longer than the drain timeout.
    stop_grace_period: 60s
    depends_on:
      migrate:
        condition: service_completed_successfully

  worker-scan:
    <<: *product
    image: runlane-scanner:${RUNLANE_TAG:-0.1.0}
    build:
      context: .
      target: scanner
    profiles: [scan]
    command: [worker, scan]
    environment:
      RUNLANE_METRICS_PORT: "9464"
      RUNLANE_API_URL: http://api:8300
    secrets: [runlane_worker_enrollment_key]
    volumes: ["scan-state:/var/lib/runlane"]
    # Isolated from the backing servers, because it contacts untrusted hosts.
    networks: [scan]
    depends_on:
      api:
        condition: service_healthy
      gateway:
        condition: service_healthy

networks:
  servers:
    internal: true
  published: {}
  outside: {}
  scan: {}

volumes:
  postgres-data: {}
  valkey-data: {}
  s3-data: {}
  queue-state: {}
  scan-state: {}

secrets:
  postgres_password:
    file: ./deploy/secrets/postgres_password
  postgres_owner_password:
    file: ./deploy/secrets/postgres_owner_password
  postgres_api_password:
    file: ./deploy/secrets/postgres_api_password
  postgres_system_password:
    file: ./deploy/secrets/postgres_system_password
  temporal_password:
    file: ./deploy/secrets/temporal_password
  redis_password:
    file: ./deploy/secrets/redis_password
  valkey.conf:
    file: ./deploy/secrets/valkey.conf
  s3.json:
    file: ./deploy/secrets/s3.json
  runlane_database_url:
    file: ./deploy/secrets/runlane_database_url
  runlane_database_api_url:
    file: ./deploy/secrets/runlane_database_api_url
  runlane_database_system_url:
    file: ./deploy/secrets/runlane_database_system_url
  runlane_key_pepper:
    file: ./deploy/secrets/runlane_key_pepper
  runlane_secret_keys:
    file: ./deploy/secrets/runlane_secret_keys
  runlane_redis_url:
    file: ./deploy/secrets/runlane_redis_url
  runlane_s3_access_key:
    file: ./deploy/secrets/runlane_s3_access_key
  runlane_s3_secret_key:
    file: ./deploy/secrets/runlane_s3_secret_key
  runlane_worker_enrollment_key:
    file: ./deploy/secrets/runlane_worker_enrollment_key
