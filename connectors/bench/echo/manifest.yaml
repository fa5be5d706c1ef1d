# A minimal connector that reads its job and reports completion. Use it to test a host.
slug: echo
name: echo
version: "1"
category: bench
fans_out: targets
image: runlane-connector/echo
entrypoint: [/bin/echo-job]
argv: ["{option:linger_s}"]
input: stdin
output: records
network: none
options:
  linger_s: {type: integer, low: 0, high: 600, default: 0}
limits:
  memory_mb: 16
  cpus: 0.5
  pids: 8
  tmpfs_mb: 1
  timeout_s: 600
  silence_s: 600
  output_mb: 1
  parallelism: 4
  max_batch: 8
