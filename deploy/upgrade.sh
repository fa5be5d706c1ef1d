#!/usr/bin/env bash
# usage: deploy/upgrade.sh [--registry HOST[/PATH] | --archive FILE | --build] [--no-backup]
#
# Get the images of this folder's version, add your tasks, make a backup, migrate the database and replace the
# processes. Without an option, the images come from the same source as last time.
. "$(dirname "$0")/common.sh"

read_options "$@"
set -- "${arguments[@]}"
[[ ${*:---no-backup} == --no-backup ]] || usage
check_settings
require_installation
if [[ -n $(get_setting RUNLANE_WORK_APPS) ]] && grep -qs worker-queue docker-compose.override.yml && ! grep -q worker-tasks docker-compose.override.yml; then
    fail 'docker-compose.override.yml changes worker-queue, but your tasks run in the service worker-tasks.' \
        'Move what they need there, or add `worker-tasks: {}` if they need nothing.'
fi
provide_images
[[ $# -gt 0 ]] || deploy/backup.sh
installed=$(get_setting RUNLANE_TAG)
trap '[[ $(get_setting RUNLANE_TAG) == "$installed" ]] || say "To undo the upgrade, run deploy/rollback.sh."' EXIT
start "$tag"
