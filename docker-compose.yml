# Runlane and its backing servers on one machine. Start it with deploy/install.sh, which gets the images, creates
# the secrets and migrates the database. See docs/operations/deployment.md.
#
# Put settings into .env, and changes to this file into docker-compose.override.yml.

x-service: &service
  restart: unless-stopped
  networks: [servers]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}

x-confined: &confined
  <<: *service
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: [/tmp]

# Makes Compose replace a container when a mounted configuration file or the certificate has changed.
x-configured: &configured
  runlane.config: ${CONFIG_CHECKSUM:-}

x-nginx: &nginx
  <<: *confined
  image: nginx:1.28.0-alpine
  user: nginx
  labels: *configured
  # A graceful stop would wait for the workers' long polls.
  stop_signal: SIGTERM
  sysctls:
    net.ipv4.ip_forward: 0

x-process: &process
  <<: *confined
  image: runlane:${RUNLANE_TAG:?Run deploy/install.sh}
  pull_policy: never
  init: true
  stop_grace_period: 40s
  volumes: [&files "./deploy/files:/etc/runlane:ro,z"]
  healthcheck:
    # Starting Python for each check would use more CPU time than the idle processes do.
    test:
      - CMD
      - bash
      - -c
      - >-
        exec 3<>"/dev/tcp/$$RUNLANE_METRICS_HOST/$$RUNLANE_METRICS_PORT"
        && printf 'GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' >&3
        && read -r _ status _ <&3 && tail -n 1 <&3 && [ "$$status" = 200 ]
    interval: 5s
    timeout: 10s
    retries: 6
    start_period: 180s

x-server-process: &server-process
  <<: *process
  env_file: [.env]
  environment: &environment
    RUNLANE_API_URL: http://api:8300
    RUNLANE_METRICS_HOST: 0.0.0.0
    RUNLANE_METRICS_PORT: "9464"
    RUNLANE_S3_ENDPOINT: http://s3:8333
    RUNLANE_STATE_DIR: /var/lib/runlane
    RUNLANE_TEMPORAL_ADDRESS: temporal:7233
    RUNLANE_GATEWAY_PUBLIC_ADDRESS: ${RUNLANE_GATEWAY_PUBLIC_ADDRESS:-${RUNLANE_PUBLIC_URL}}
    RUNLANE_S3_PUBLIC_URL: ${RUNLANE_S3_PUBLIC_URL:-${RUNLANE_PUBLIC_URL}}
  depends_on:
    s3:
      condition: service_healthy
    valkey:
      condition: service_healthy
    temporal-namespace:
      condition: service_completed_successfully

services:
  # --- servers

  postgres:
    <<: *service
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
      - ./deploy/postgres-init.sh:/docker-entrypoint-initdb.d/10-runlane.sh:ro,z
      - ./runlane/local/embedded/postgres-init.sql:/opt/runlane/postgres-init.sql:ro,z
    networks: [servers, applications]
    shm_size: 256mb
    stop_signal: SIGINT
    healthcheck:
      # Check over TCP, because the server listens only on a socket during initialization.
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, runlane, --dbname, runlane]
      interval: 5s
      timeout: 3s
      retries: 12
      start_period: 60s

  valkey:
    <<: *service
    image: valkey/valkey:9.1.1-alpine
    command:
      - sh
      - -c
      # Starts again without the files if Valkey logs that they are damaged. The relay rebuilds the stream.
      # The entry point drops root. The log's readers ignore SIGTERM, so that they outlast the server.
      - |
        set -- $$(command -v docker-entrypoint.sh) "$$0" "$$@"
        damage='(format|of file|Error|command .*) reading the app|FATAL AOF|(error|key found) in RDB|AOF.*stat: No such'
        trap 'trap "" TERM; kill 0; wait; exit 0' TERM
        "$$@" | (trap '' TERM; tee -a /dev/stderr | grep -E "$$damage") &
        wait $$! && rm -r appendonlydir && exec "$$@"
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
    healthcheck:
      test: [CMD-SHELL, 'REDISCLI_AUTH="$$(cat /run/secrets/redis_password)" valkey-cli ping | grep -q PONG']
      interval: 5s
      timeout: 3s
      retries: 12

  s3:
    <<: *service
    image: chrislusf/seaweedfs:4.47
    command:
      - server
      # The master, volume server and filer do not authenticate, so they listen on loopback only.
      - -ip=127.0.0.1
      - -ip.bind=127.0.0.1
      # The image's entry point would reserve 1 GB of disk for each of an empty store's 21 volumes.
      - -master.volumePreallocate=false
      - -s3
      - -s3.ip.bind=0.0.0.0
      - -s3.port=8333
      - -s3.port.iceberg=0
      - -s3.config=/run/secrets/s3.json
    secrets: [s3.json]
    volumes: ["s3-data:/data"]
    healthcheck:
      test: [CMD, wget, -q, --spider, "http://127.0.0.1:8333/healthz"]
      interval: 5s
      timeout: 3s
      retries: 12
      start_period: 20s

  # Forwards only the S3 port to scan workers. SeaweedFS always opens a gRPC port on the same address, and
  # that port accepts new administrator credentials without authentication.
  s3-proxy:
    <<: *nginx
    volumes: ["./deploy/s3-proxy.conf:/etc/nginx/nginx.conf:ro,z"]
    networks: [servers, scan, proxy]
    healthcheck: {test: [CMD, nc, -z, 127.0.0.1, "8333"], interval: 5s}

  temporal-schema:
    <<: *service
    image: temporalio/admin-tools:1.32.0
    entrypoint: [/bin/sh, /opt/runlane/temporal-schema.sh]
    environment:
      POSTGRES_SEEDS: postgres
    secrets: [temporal_password]
    volumes: ["./deploy/temporal-schema.sh:/opt/runlane/temporal-schema.sh:ro,z"]
    restart: "no"
    depends_on:
      postgres:
        condition: service_healthy

  temporal:
    <<: *service
    image: temporalio/server:1.32.0
    labels: *configured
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
      PROMETHEUS_ENDPOINT: 0.0.0.0:9464
      DYNAMIC_CONFIG_FILE_PATH: /opt/runlane/temporal-dynamicconfig.yaml
    secrets: [temporal_password]
    volumes: ["./deploy/temporal-dynamicconfig.yaml:/opt/runlane/temporal-dynamicconfig.yaml:ro,z"]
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
    <<: *service
    image: temporalio/admin-tools:1.32.0
    entrypoint: [/bin/sh, /opt/runlane/temporal-namespace.sh]
    environment:
      # The CLI's own resolver also asks for TXT records, which Docker 20.10 never answers on an internal network.
      TEMPORAL_ADDRESS: passthrough:///temporal:7233
      TEMPORAL_NAMESPACE: ${RUNLANE_TEMPORAL_NAMESPACE:-default}
    volumes: ["./deploy/temporal-namespace.sh:/opt/runlane/temporal-namespace.sh:ro,z"]
    restart: "no"
    depends_on:
      temporal:
        condition: service_healthy

  temporal-ui:
    <<: *service
    image: temporalio/ui:2.54.1
    environment:
      TEMPORAL_ADDRESS: temporal:7233
      TEMPORAL_DISABLE_WRITE_ACTIONS: "true"
    depends_on:
      temporal-namespace:
        condition: service_completed_successfully

  # The UI shows all workspaces and has no login, so it is published only on loopback.
  temporal-ui-proxy:
    <<: *nginx
    volumes: ["./deploy/temporal-ui-proxy.conf:/etc/nginx/nginx.conf:ro,z"]
    ports: ["127.0.0.1:${OPERATOR_PORT:-8233}:8080"]
    networks: [servers, published]
    healthcheck: {test: [CMD, nc, -z, 127.0.0.1, "8080"], interval: 5s}

  tls-proxy:
    <<: *nginx
    volumes: ["./deploy/tls-proxy.conf:/etc/nginx/nginx.conf:ro,z"]
    secrets: [tls.crt, tls.key]
    ports: ["${HTTPS_LISTEN:-127.0.0.1:8443}:8443"]
    networks: [proxy]
    healthcheck: {test: [CMD, nc, -z, 127.0.0.1, "8443"], interval: 5s}

  prometheus:
    <<: *confined
    image: prom/prometheus:v3.5.0
    profiles: [monitoring]
    labels: *configured
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.size=2GB
      - --web.external-url=http://127.0.0.1:${OPERATOR_PORT:-8233}/prometheus
    volumes: ["./deploy/monitoring:/etc/prometheus:ro,z", "prometheus-data:/prometheus"]
    healthcheck: {test: [CMD, wget, -qO-, "http://127.0.0.1:9090/prometheus/-/ready"], interval: 5s, retries: 24}

  # --- Runlane

  api:
    <<: *server-process
    command: [admin, serve, api]
    environment:
      <<: *environment
      RUNLANE_LISTEN_HOST: 0.0.0.0
      RUNLANE_API_PORT: "8300"
      RUNLANE_API_TRUSTED_PROXIES: ${RUNLANE_API_TRUSTED_PROXIES:-${PROXY_SUBNET:-10.213.47.0/28}}
      RUNLANE_PUBLIC_CA_FILE: /run/secrets/ca.pem
      RUNLANE_TEMPORAL_UI_URL: ${RUNLANE_TEMPORAL_UI_URL:-http://localhost:${OPERATOR_PORT:-8233}}
      # The metrics port does not authenticate. This name binds it to a network without scan workers and applications.
      RUNLANE_METRICS_HOST: api-metrics
    secrets:
      - ca.pem
      - runlane_database_api_url
      - runlane_database_system_url
      - runlane_key_pepper
      - runlane_oidc_client_secret
      - runlane_secret_keys
      - runlane_redis_url
      - runlane_s3_access_key
      - runlane_s3_secret_key
    networks: {servers: {aliases: [api-metrics]}, scan: {}, proxy: {}, applications: {}}

  # Scan workers reach Temporal only through the gateway, which limits them to their own tasks.
  gateway:
    <<: *server-process
    command: [admin, serve, gateway]
    environment:
      <<: *environment
      RUNLANE_LISTEN_HOST: 0.0.0.0
      RUNLANE_GATEWAY_PORT: "7243"
      RUNLANE_METRICS_HOST: gateway-metrics
    secrets: [runlane_database_system_url, runlane_key_pepper]
    networks: {servers: {aliases: [gateway-metrics]}, scan: {}, proxy: {}}

  lanes:
    <<: *server-process
    command: [admin, serve, lanes]
    secrets: [runlane_database_system_url, runlane_redis_url]

  worker-core:
    <<: *server-process
    command: [admin, serve, core]
    secrets: [runlane_database_system_url]

  worker-results:
    <<: *server-process
    command: [admin, serve, results]
    secrets: [runlane_database_system_url, runlane_secret_keys, runlane_s3_access_key, runlane_s3_secret_key]
    # Needs outbound access to deliver to integrations.
    networks: [servers, outside]

  # Runs Runlane's own tasks, such as loading advisories.
  worker-queue:
    <<: *server-process
    command: [worker, queue]
    environment:
      <<: *environment
      RUNLANE_WORK_APPS: ""
    deploy:
      replicas: ${QUEUE_WORKERS:-1}
    secrets: [runlane_database_system_url, runlane_secret_keys, runlane_llm_api_key]
    # Lets a restarted worker recover the items of the crashed one at once.
    volumes: [*files, "queue-state:/var/lib/runlane"]
    # Handlers may call external services.
    networks: [servers, outside]
    # Longer than the drain timeout.
    stop_grace_period: 60s

  # Runs your code in deploy/tasks. Like the workers of deploy/app.sh, it gets one credential and no shared files, and
  # reaches no server except PostgreSQL and the API.
  worker-tasks:
    <<: *process
    image: runlane-tasks:${RUNLANE_TAG:-}
    command: [worker, queue]
    deploy:
      # 0 unless .env names modules.
      replicas: 0${RUNLANE_WORK_APPS:+${QUEUE_WORKERS:-1}}
    labels: *configured
    # The scripts copy it from .env, without the settings of Runlane's other processes.
    env_file: [deploy/secrets/tasks.env]
    environment:
      RUNLANE_API_URL: http://api:8300
      RUNLANE_CA_FILE: ${RUNLANE_CA_FILE:+/run/secrets/worker_ca.pem}
      RUNLANE_METRICS_HOST: 127.0.0.1
      RUNLANE_METRICS_PORT: "9464"
      # Never contacted. It tells the worker that Temporal does the queue's housekeeping.
      RUNLANE_TEMPORAL_ADDRESS: temporal:7233
    secrets: [runlane_database_worker_url, worker_ca.pem]
    volumes: ["tasks-state:/var/lib/runlane"]
    networks: [applications, tasks-outside]
    stop_grace_period: 60s
    depends_on:
      api:
        condition: service_healthy

  # Contacts untrusted hosts, so it is isolated from the backing servers and sees only its own settings.
  worker-scan:
    <<: *process
    image: runlane-scanner:${RUNLANE_TAG:-}
    command: [worker, scan, --max-replicas, "50"]
    deploy:
      replicas: ${SCAN_WORKERS:-1}
      # Chromium has no limits of its own.
      resources:
        limits: {memory: 4g, pids: 2048}
    environment:
      RUNLANE_API_URL: http://api:8300
      RUNLANE_GATEWAY_PUBLIC_ADDRESS: gateway:7243
      RUNLANE_METRICS_HOST: 127.0.0.1
      RUNLANE_METRICS_PORT: "9464"
      RUNLANE_S3_PUBLIC_URL: http://s3-proxy:8333
      RUNLANE_WORKER_INVITATION: ""
      RUNLANE_LOG_FORMAT: ${RUNLANE_LOG_FORMAT:-json}
      RUNLANE_WORKER_NAME: ${RUNLANE_WORKER_NAME:-local}
      # Taken from .env, if they are set there.
      RUNLANE_CA_FILE:
      RUNLANE_CONNECTOR_DIR:
      RUNLANE_CONTAINER_ALLOWED_IMAGES:
      RUNLANE_CONTAINER_NETWORK:
      RUNLANE_DRAIN_TIMEOUT_S:
      RUNLANE_LOG_LEVEL:
      RUNLANE_REDACTION:
      RUNLANE_TEMPLATE_UPDATE_HOURS:
      RUNLANE_WORKER_TOOLSETS:
    secrets: [runlane_worker_enrollment_key]
    volumes: [*files, "scan-state:/var/lib/runlane"]
    security_opt: ["no-new-privileges:true", "seccomp=./deploy/scanner-seccomp.json"]
    networks: [scan]
    depends_on:
      api:
        condition: service_healthy
      gateway:
        condition: service_healthy

  # --- One-off containers of the scripts in deploy/. Their output contains secrets, so it is not logged.

  admin:
    <<: *server-process
    profiles: [admin]
    restart: "no"
    logging: {driver: none}
    healthcheck: {disable: true}
    # `deploy/runlane` mounts the current directory, which must keep its SELinux label.
    security_opt: ["no-new-privileges:true", "label=disable"]
    environment:
      <<: *environment
      RUNLANE_LOG_FORMAT: ${RUNLANE_LOG_FORMAT:-console}
      RUNLANE_PROFILE: /run/secrets/cli.json
      RUNLANE_PUBLIC_CA_FILE: /run/secrets/ca.pem
      RUNLANE_STATE_DIR: /tmp
    secrets:
      - ca.pem
      - cli.json
      - runlane_database_url
      - runlane_database_api_url
      - runlane_database_system_url
      - runlane_key_pepper
      - runlane_secret_keys
      - runlane_redis_url
      - runlane_s3_access_key
      - runlane_s3_secret_key

  volumes:
    image: postgres:18.6
    profiles: [admin]
    entrypoint: [sh, -ec]
    working_dir: /volumes
    logging: {driver: none}
    network_mode: none
    volumes: ["postgres-data:/volumes/postgres", "valkey-data:/volumes/valkey", "s3-data:/volumes/s3", "scan-state:/volumes/scan"]

networks:
  servers:
    internal: true
  applications:
    internal: true
  published: {}
  outside: {}
  tasks-outside: {}
  scan: {}
  # The API trusts forwarding headers from this range.
  proxy:
    ipam:
      config: [{subnet: "${PROXY_SUBNET:-10.213.47.0/28}"}]

volumes:
  postgres-data: {}
  valkey-data: {}
  s3-data: {}
  queue-state: {}
  tasks-state: {}
  scan-state: {}
  prometheus-data: {}

secrets:
  postgres_password: {file: ./deploy/secrets/postgres_password}
  postgres_owner_password: {file: ./deploy/secrets/postgres_owner_password}
  postgres_api_password: {file: ./deploy/secrets/postgres_api_password}
  postgres_system_password: {file: ./deploy/secrets/postgres_system_password}
  temporal_password: {file: ./deploy/secrets/temporal_password}
  redis_password: {file: ./deploy/secrets/redis_password}
  valkey.conf: {file: ./deploy/secrets/valkey.conf}
  s3.json: {file: ./deploy/secrets/s3.json}
  runlane_database_url: {file: ./deploy/secrets/runlane_database_url}
  runlane_database_api_url: {file: ./deploy/secrets/runlane_database_api_url}
  runlane_database_system_url: {file: ./deploy/secrets/runlane_database_system_url}
  runlane_database_worker_url: {file: ./deploy/secrets/runlane_database_worker_url}
  runlane_key_pepper: {file: ./deploy/secrets/runlane_key_pepper}
  runlane_secret_keys: {file: ./deploy/secrets/runlane_secret_keys}
  runlane_redis_url: {file: ./deploy/secrets/runlane_redis_url}
  runlane_s3_access_key: {file: ./deploy/secrets/runlane_s3_access_key}
  runlane_s3_secret_key: {file: ./deploy/secrets/runlane_s3_secret_key}
  runlane_worker_enrollment_key: {file: ./deploy/secrets/runlane_worker_enrollment_key}
  runlane_oidc_client_secret: {file: ./deploy/secrets/runlane_oidc_client_secret}
  runlane_llm_api_key: {file: ./deploy/secrets/runlane_llm_api_key}
  cli.json: {file: ./deploy/secrets/cli.json}
  ca.pem: {file: ./deploy/secrets/ca.pem}
  worker_ca.pem: {file: ./deploy/secrets/worker_ca.pem}
  tls.crt: {file: ./deploy/secrets/tls.crt}
  tls.key: {file: ./deploy/secrets/tls.key}
