# An addition to deploy/remote-worker/docker-compose.yml: a network whose only way out is a CONNECT proxy.

services:
  intranet:
    image: office
    init: true
    working_dir: /srv
    command:
      - sh
      - -c
      - mkdir -p .git && printf '[core]\n\trepositoryformatversion = 0\n' >.git/config
        && echo 'ref:' refs/heads/main >.git/HEAD && exec python -m http.server 80
    networks:
      default: {ipv4_address: 10.77.0.80}

  proxy:
    image: office
    command: [sh, -c, 'printf "Port 3128\nConnectPort 443\n" >/tmp/conf && exec tinyproxy -d -c /tmp/conf']
    extra_hosts: ["runlane.test:host-gateway"]
    networks: [default, uplink]

networks:
  uplink: {}
  default:
    internal: true
    ipam:
      config: [{subnet: 10.77.0.0/24}]
