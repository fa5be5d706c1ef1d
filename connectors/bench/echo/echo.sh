#!/bin/sh
# Read the job, sleep for the given seconds and report completion.
read -r job || exit 1
sleep "${1:-0}"
echo '{"done":{"outcome":"completed","complete":true,"reachable":true}}'
