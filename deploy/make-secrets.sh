#!/bin/sh
# Generate the missing password files for docker-compose.yml (default directory: deploy/secrets).
# The directory is private. The files are world-readable because each container runs as a different user.
set -eu

folder=${1:-"$(dirname "$0")/secrets"}
mkdir -p "$folder"
chmod 700 "$folder"
umask 022

draw() {
    od -An -N 32 -tx1 /dev/urandom | tr -d ' \n'
}

keep() {
    [ -s "$folder/$1" ] || printf '%s' "$2" >"$folder/$1"
}

secret() {
    keep "$1" "$(draw)"
    cat "$folder/$1"
}

secret postgres_password >/dev/null
owner=$(secret postgres_owner_password)
api=$(secret postgres_api_password)
system=$(secret postgres_system_password)
secret temporal_password >/dev/null
redis=$(secret redis_password)
secret runlane_key_pepper >/dev/null
secret runlane_secret_keys >/dev/null
access_key=$(secret runlane_s3_access_key)
secret_key=$(secret runlane_s3_secret_key)

keep runlane_database_url "postgresql://runlane:$owner@postgres:5432/runlane"
keep runlane_database_api_url "postgresql://runlane_api:$api@postgres:5432/runlane"
keep runlane_database_system_url "postgresql://runlane_system:$system@postgres:5432/runlane"
keep runlane_database_worker_url "postgresql://runlane_worker_tasks:$(draw)@postgres:5432/runlane"
keep runlane_redis_url "redis://:$redis@valkey:6379/0"
keep valkey.conf "requirepass $redis
"
keep s3.json "{\"identities\": [{\"name\": \"runlane\", \"credentials\": [{\"accessKey\": \"$access_key\", \
\"secretKey\": \"$secret_key\"}], \"actions\": [\"Admin\", \"Read\", \"List\", \"Tagging\", \"Write\"]}]}
"
# Filled in by install.sh.
for name in cli.json runlane_worker_enrollment_key ca.pem tls.crt tls.key tasks.env worker_ca.pem; do keep "$name" ''; done
# Optional, and filled in by you.
for name in runlane_oidc_client_secret runlane_llm_api_key; do keep "$name" ''; done
