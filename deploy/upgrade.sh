#!/usr/bin/env bash
# usage: deploy/upgrade.sh [--no-backup]
#
# Build the checkout and your tasks, make a backup, migrate the database and replace the processes.
source "$(dirname "$0")/common.sh"

[[ ${*:---no-backup} == --no-backup ]] || usage
check_settings
require_installation
tag=$(checkout_tag)
build_images "$tag"
[[ $# -gt 0 ]] || deploy/backup.sh
installed=$(get_setting RUNLANE_TAG)
trap '[[ $(get_setting RUNLANE_TAG) == "$installed" ]] || say "To undo the upgrade, run deploy/rollback.sh."' EXIT
start "$tag"
