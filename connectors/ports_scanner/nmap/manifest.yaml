# `runlane config connector create connectors/ports_scanner/nmap --digest sha256:…` fills in the image that may run.
slug: nmap-container
name: nmap in a container
version: "7.93"
category: ports_scanner
fans_out: hosts
image: runlane-connector/nmap
entrypoint: [/usr/bin/nmap]
argv:
  - -n
  - -Pn
  - -sT
  - --unprivileged
  - --no-stylesheet
  - -oX
  - "-"
  - --stats-every
  - 5s
  - -T{option:timing}
  - --max-retries={option:retries}
  - "{option:banners}"
  - "{ipv6}"
  - -p
  - "{ports}"
  - --
  - "{address}"
ipv6: ["-6"]
input: argv
output: nmap-xml
network: targets
read_only: true
options:
  ports: {type: ports}
  timing: {type: integer, low: 1, high: 5, default: 4}
  retries: {type: integer, low: 0, high: 10, default: 2}
  banners:  # The script tries TLS on silent ports, so it gets only those of protocols that greet.
    type: flag
    default: true
    argv: [--script, banner, --script-args, "banner.timeout=2s,banner.ports='21-23,25,110,143,587,2222,3306'"]
limits:
  memory_mb: 256
  cpus: 1
  pids: 32
  tmpfs_mb: 8
  timeout_s: 300
  silence_s: 30
  output_mb: 16
  parallelism: 2
  max_batch: 6
