# A scan worker on another host. It opens no ports and connects only to the three TLS ports of server.yml.
# See docs/operations/remote-workers.md.

services:
  worker-scan:
    image: runlane-scanner:${RUNLANE_TAG:-0.1.0}
    build:
      context: ../..
      target: scanner
    command: [worker, scan]
    environment:
      RUNLANE_API_URL: https://${SERVER_NAME:?Set SERVER_NAME to the name of the server}:8443
      RUNLANE_WORKER_NAME: ${RUNLANE_WORKER_NAME:?Set RUNLANE_WORKER_NAME to a unique name}
      RUNLANE_CA_FILE: /run/secrets/ca.pem
    secrets: [runlane_worker_enrollment_key, ca.pem]
    volumes: ["scan-state:/var/lib/runlane"]
    init: true
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    tmpfs: [/tmp]
    # Chromium has no limits of its own.
    mem_limit: 4g
    pids_limit: 2048
    restart: unless-stopped
    stop_grace_period: 40s

volumes:
  scan-state: {}

secrets:
  runlane_worker_enrollment_key:
    file: ../secrets/runlane_worker_enrollment_key
  ca.pem:
    file: ../secrets/ca.pem
