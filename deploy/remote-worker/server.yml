# An addition to the main Compose file that publishes the API, the gateway and S3 over TLS for remote scan workers.
# Paths are relative to the main file. See docs/operations/remote-workers.md.

services:
  tls-proxy:
    image: nginx:1.28.0-alpine
    user: nginx
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    tmpfs: [/tmp]
    volumes: ["./deploy/remote-worker/tls-proxy.conf:/etc/nginx/nginx.conf:ro"]
    secrets: [tls.crt, tls.key]
    ports: ["8443:8443", "7443:7443", "9443:9443"]
    restart: unless-stopped
    networks: [scan]

  api:
    environment:
      RUNLANE_PUBLIC_URL: https://${SERVER_NAME:?Set SERVER_NAME to the name in the certificate}:8443
      RUNLANE_GATEWAY_PUBLIC_ADDRESS: https://${SERVER_NAME}:7443
      RUNLANE_S3_PUBLIC_URL: https://${SERVER_NAME}:9443

secrets:
  tls.crt:
    file: ./deploy/secrets/tls.crt
  tls.key:
    file: ./deploy/secrets/tls.key
