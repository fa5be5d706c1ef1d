# See docs/operations/kubernetes.md.

# Required: the images that you built from the Dockerfile, with their tags. Only scan workers need the second.
image: ""
scannerImage: ""
imagePullSecrets: []

# Required: the HTTPS host name of the console, the API and the gateway.
host: ""

# An existing Secret with one key per setting, such as runlane_key_pepper. Each process mounts only its own keys.
secretName: runlane
# An existing ConfigMap whose key ca.pem holds private certificate authorities.
caConfigMap: ""
# An existing service account for the processes that use S3, if it has no access key.
s3ServiceAccount: ""

# Environment of all processes except scan workers. .env.example lists the settings.
env:
  RUNLANE_TEMPORAL_ADDRESS: ""
  RUNLANE_S3_ENDPOINT: ""

ingress:
  enabled: true
  className: nginx
  tlsSecretName: runlane-tls
  # Other controllers need their own annotations for gRPC, large bodies and calls that are idle for 75 s.
  annotations:
    api:
      nginx.ingress.kubernetes.io/proxy-body-size: "0"
      nginx.ingress.kubernetes.io/proxy-read-timeout: "90"
    gateway:
      nginx.ingress.kubernetes.io/backend-protocol: GRPC
      nginx.ingress.kubernetes.io/proxy-read-timeout: "90"

resources:
  requests: {cpu: 100m, memory: 256Mi}

# Each process also accepts image, env, resources, volumes, volumeMounts and terminationGracePeriodSeconds.
migrate:
  args: [admin, migrate]
  secrets: [database_url, database_system_url, s3_access_key, s3_secret_key]

processes:
  api:
    replicas: 1
    args: [admin, serve, api]
    port: 8300
    secrets: [database_api_url, database_system_url, database_direct_url, temporal_api_key, redis_url, key_pepper,
              secret_keys, s3_access_key, s3_secret_key, oidc_client_secret]
  gateway:
    replicas: 1
    args: [admin, serve, gateway]
    port: 7243
    secrets: [database_system_url, database_direct_url, temporal_api_key, key_pepper]
  lanes:
    replicas: 1
    args: [admin, serve, lanes]
    secrets: [database_system_url, database_direct_url, temporal_api_key, redis_url]
  core:
    replicas: 1
    args: [admin, serve, core]
    secrets: [database_system_url, database_direct_url, temporal_api_key]
  results:
    replicas: 1
    args: [admin, serve, results]
    secrets: [database_system_url, database_direct_url, temporal_api_key, secret_keys, s3_access_key, s3_secret_key]
  queue:
    replicas: 1
    args: [worker, queue]
    secrets: [database_system_url, database_direct_url, secret_keys, llm_api_key]
  scan:
    replicas: 0
    args: [worker, scan]
    secrets: [worker_enrollment_key]
    resources:
      requests: {cpu: 500m, memory: 512Mi}
      limits: {memory: 4Gi}
