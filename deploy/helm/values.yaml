# See docs/operations/kubernetes.md.

image:
  # Required: the registry and path that hold both images, as in registry.example.com/security.
  # If you imported a release's archive on each node instead, leave it empty and set pullPolicy to Never.
  registry: ""
  # Defaults to the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Required: the HTTPS host name of the console, the API and the gateway.
host: ""

# An existing Secret with one key per setting, such as runlane_key_pepper. Each process mounts only its own keys.
secretName: runlane
# An existing ConfigMap whose key ca.pem holds private certificate authorities.
caConfigMap: ""
# An existing service account for the processes that use S3, if it has no access key.
s3ServiceAccount: ""

# Environment of all processes except scan workers. .env.example lists the settings. Applications get only a worker's
# settings from env, and nothing from envFrom.
env:
  RUNLANE_TEMPORAL_ADDRESS: ""
  # The chart does not serve Temporal's UI. If you do, operators get a link to it on each run's page.
  # RUNLANE_TEMPORAL_UI_URL: https://temporal.example.com
  RUNLANE_S3_ENDPOINT: ""
envFrom: []

# Gateway API routes. They are created if you name a Gateway with an HTTPS listener for the host.
routes:
  parentRefs: []
  # A second host name for scan workers' gRPC calls, which then get a GRPCRoute. Set it if your Gateway does not
  # pass gRPC through an HTTPRoute.
  grpcHost: ""
  annotations: {}

# For clusters without the Gateway API. Add your controller's annotations for large bodies (api), gRPC (gateway) and
# calls that are idle for 75 s (both).
ingress:
  enabled: false
  className: ""
  tlsSecretName: runlane-tls
  annotations: {api: {}, gateway: {}}

networkPolicy:
  enabled: true
  # The NetworkPolicy peers, such as Prometheus, that may read the metrics ports.
  metricsFrom: []
  # Scan pods reach DNS, the API, the gateway, public IPv4 addresses, and the following.
  scan:
    # Required with scan pods, which upload large results: `public`, or an egress rule with `to` and `ports`.
    s3:
    # Private or IPv6 ranges to scan, as in {cidr: 10.0.0.0/8, except: [10.42.0.0/15]}. Leave out the cluster and its servers.
    networks: []
    # Public IPv4 ranges to keep them from: those of your nodes, pods, Services and servers, if they have any.
    except: []
    # Other egress rules.
    egress: []
  # Applications' pods reach DNS, the API, public IPv4 addresses, and the following. Keep them from Temporal.
  applications:
    # The egress rule for PostgreSQL and its pooler. Add `to`, or these ports are open at any address.
    database: {ports: [{port: 5432}, {port: 6432}]}
    # As for scan pods.
    networks: []
    except: []
    egress: []

# Defaults for all pods. The same key under migrate, feeds or a process replaces the default; podSecurityContext adds to it.
resources:
  requests: {cpu: 100m, memory: 256Mi}
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""
runtimeClassName: ""
terminationGracePeriodSeconds: 70
podSecurityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
podLabels: {}
podAnnotations: {}
# Of the Deployments and Jobs.
annotations: {}
serviceAnnotations: {}

upgrade:
  # An upgrade to another version of Runlane stops all pods and migrates the database. Until you say how you back up
  # the stopped installation, it only lists the applications that you must rebuild, and is refused.
  #   stop            Stop the pods and end there, so that you can make a backup.
  #   done            You have made that backup. Refused while pods are running.
  #   point-in-time   You can recover PostgreSQL to any point in time. The upgrade logs the time, and goes on.
  backup: ""

# Each of the following also accepts image (a full reference), env, envFrom, volumes and volumeMounts.
migrate:
  args: [admin, init, --no-keys]
  secrets: [database_url, database_system_url, s3_access_key, s3_secret_key]

feeds:
  # Whether to download CVE data from NVD, CISA and other publishers, and keep it current.
  enabled: false
  # Mirrors, as in {kev: "https://mirror.example.com/kev.json"}. If you name any, only those feeds are loaded.
  urls: {}
  args: [advisory, sync, --no-wait]
  secrets: [database_system_url]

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
  # Runs Runlane's own tasks. Yours belong under applications.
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

# Queue workers in your applications' own images, which run the image's command. See docs/guides/production.md.
# Each entry needs an image, and accepts the keys of a process, as in shop-v1: {image: "shop:v1", replicas: 2}.
# It also accepts these, which docs/operations/kubernetes.md explains:
#   workspaces      The names of the workspaces that it serves. Required if there are several,
#   allWorkspaces   unless this is true.
#   credential      A name under which several entries share one database role. Defaults to the entry's name.
#   secretName      Your own Secret with runlane_database_worker_url, instead of a generated one.
#   egress          Egress rules for this entry alone.
applications: {}
