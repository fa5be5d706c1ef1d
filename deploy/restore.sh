#!/usr/bin/env bash
# usage: deploy/restore.sh FOLDER [--replace] [--registry HOST[/PATH] | --archive FILE | --build]
#
# Restore a backup of deploy/backup.sh and start Runlane. It also works in a new clone on another machine.
# --replace is required if an installation has data, which is then lost. The backup of an earlier version is upgraded
# to this folder's version. Missing images come from the source that the saved installation used, unless you name another.
. "$(dirname "$0")/common.sh"

# A dump has no roles, but fails to restore if a grant names a missing one. The migration restores their logins.
create_worker_roles() {
    docker compose exec -T postgres sh -c 'pg_restore --schema-only --file - && cat >/dev/null' <"$folder/runlane.dump" |
        sed -nE 's/^(GRANT|CREATE POLICY|ALTER) .* TO ((\w+, )*\w+).*/\2/p' | tr -s ', ' '\n' | sort -u |
        sed -nE 's/^runlane_worker_\w+$/SET ROLE runlane; CREATE ROLE &;/p' | run_sql
}

read_options "$@"
set -- "${arguments[@]}"
[[ ${1:--} != -* && ($# -eq 1 || ${*:2} == --replace) ]] || usage
folder=$(absolute "$1")
(cd "$folder" && sha256sum --check --quiet SHA256SUMS) || fail "$folder is not a complete, intact backup."
require_docker
saved=$(tar -xzOf "$folder/config.tar.gz" .env | sed -nE 's/^RUNLANE_TAG=["'\'']?([0-9.]+).*/\1/p' | tail -n 1)
printf '%s\n' "$saved" "$release" | sort --version-sort --check=quiet ||
    fail "The backup is of Runlane $saved, but this folder has $release. Nothing was changed. Get that version's files."
fetch_images "$images_from"

# Nothing is replaced unless this image can read the dump.
image=$(list_upstream_images | grep ^postgres:)
docker run --rm --interactive --network none --entrypoint sh "$image" \
    -c 'pg_restore --file /dev/null && cat >/dev/null' <"$folder/runlane.dump" >/dev/null ||
    fail "Cannot read $folder/runlane.dump with the image $image. Nothing was changed. Remove the cause above, or add --archive."

projects=$(
    docker compose config 2>/dev/null | sed -n 's/^name: //p' || true
    project_name --env-file <(tar -xzOf "$folder/config.tar.gz" .env)
)
for project in $projects; do
    if [[ $# -eq 1 ]] && has_data "$project"; then
        fail "The Compose project '$project' has data. Save it with deploy/backup.sh, then add --replace to overwrite it."
    fi
done

if [[ -e .env ]]; then
    replaced=backups/replaced-$(date -u +%Y%m%dT%H%M%SZ).tar.gz
    save_config "$replaced"
    say "Your current secrets, settings and tasks are saved in $replaced."
fi
tar -xzpf "$folder/config.tar.gz" --no-same-owner
deploy/make-secrets.sh
can_start "$(get_setting RUNLANE_TAG)" || select_images
# They would run the restored tasks before those are paused.
remove_app_workers
docker compose down --remove-orphans
# Temporal and Valkey start empty. Runlane rebuilds their state from its own database.
run_once volumes 'find postgres valkey s3 -mindepth 1 -delete; rm -rf scan/worker*; tar -xz --numeric-owner' \
    <"$folder/volumes.tar.gz"
up postgres
create_worker_roles
docker compose exec -T postgres pg_restore --username postgres --dbname runlane --single-transaction <"$folder/runlane.dump"
docker compose exec -T postgres psql --username postgres --dbname runlane --quiet --command ANALYZE </dev/null
prepare_database
keep_task_workspaces
up s3
run_once admin admin migrate </dev/null
run_once admin admin restored </dev/null
start "$(get_setting RUNLANE_TAG)"
say 'If you have applications in their own images, start them again with deploy/app.sh.'
say 'Tasks, intrusive scans and deliveries are paused. Review them, and then run: deploy/runlane admin restored --release'
