#!/usr/bin/env bash
# usage: deploy/rotate.sh --system | CREDENTIAL
#
# Replace a database password, and restart the containers that use it.
#
#   --system     The password of the role runlane_system, which Runlane's own processes use.
#   CREDENTIAL   The password of an application's workers: `tasks`, or a credential in `deploy/app.sh list`.
. "$(dirname "$0")/common.sh"

rotate_system() {
    local password url rotated_at
    url=$(<$secrets/runlane_database_system_url)
    [[ $url == *@postgres:5432/* ]] ||
        fail "$secrets/runlane_database_system_url names another server. Change the password there and in that file, and run deploy/install.sh."
    password=$(draw_password)
    printf '%s' "$password" >$secrets/postgres_system_password
    printf '%s' "postgresql://runlane_system:$password@${url##*@}" >$secrets/runlane_database_system_url
    up postgres
    prepare_database
    rotated_at=$(run_sql <<<'SELECT now()')
    start "$(get_setting RUNLANE_TAG)"
    # PostgreSQL checks a password only when a session begins.
    run_sql >/dev/null <<<"SELECT pg_terminate_backend(pid) FROM pg_stat_activity
        WHERE usename = 'runlane_system' AND backend_start < '$rotated_at'"
}

rotate_credential() {
    local file=$app_credentials/$1 url containers
    if [[ $1 == tasks ]]; then
        file=$secrets/runlane_database_worker_url
        containers=$(docker compose ps --quiet worker-tasks)
    else
        containers=$(list_app_workers --quiet --filter "label=runlane.credential=$1" --filter status=running --filter status=restarting)
    fi
    [[ -s $file ]] || fail "The scripts did not create the credential '$1'. Use: deploy/runlane admin credential rotate $1"
    url=$(run_once admin admin credential rotate "$1" </dev/null) || fail "Cannot rotate the credential '$1'. The reason is above."
    # Containers mount the file itself, so it must not be replaced by another.
    printf '%s' "$url" >"$file"
    xargs --no-run-if-empty docker restart <<<"$containers" >/dev/null
}

[[ $# -eq 1 && $1 =~ ^(--system|[a-z][a-z0-9_]*)$ ]] || usage
require_installation
require_installed_version
if [[ $1 == --system ]]; then rotate_system; else rotate_credential "$1"; fi
say 'The earlier password no longer works. Earlier backups still contain it, so make a new one with deploy/backup.sh.'
