#!/usr/bin/env bash
# usage: deploy/backup.sh [FOLDER]
#
# Save the database, stored objects, secrets, settings and tasks in a new folder (default: backups/TIME), and print
# its path. Scans continue, but their results are merged afterwards.
. "$(dirname "$0")/common.sh"

[[ $# -le 1 && ${1:-} != -* ]] || usage
require_no_upgrade
folder=$(absolute "${1:-$PWD/backups/$(date -u +%Y%m%dT%H%M%SZ)}")
[[ ! -e $folder ]] || fail "$folder exists. Name a new folder."
require_installation
umask 077
mkdir -p "$folder"
up --no-recreate postgres

# The result worker would delete objects that the dump refers to, and the object store's files must be at rest.
mapfile -t running < <(docker compose ps --quiet s3 worker-results)
trap '[[ -z ${running[*]} ]] || docker start "${running[@]}" >/dev/null' EXIT
docker compose stop worker-results
docker compose exec -T postgres pg_dump --username postgres --format custom runlane </dev/null >"$folder/runlane.dump"
docker compose stop s3
run_once volumes 'tar -czS --numeric-owner s3 --no-recursion $(find scan -maxdepth 2 -regex "scan\(/worker[-0-9]*\(/worker.json\)?\)?")' \
    </dev/null >"$folder/volumes.tar.gz"

save_config "$folder/config.tar.gz"
# Written last, so that it marks a complete backup.
(cd "$folder" && sums=$(sha256sum runlane.dump volumes.tar.gz config.tar.gz) && echo "$sums" >SHA256SUMS)
echo "$folder"
