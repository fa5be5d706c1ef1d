#!/usr/bin/env bash
# usage: deploy/upgrade.sh [--registry HOST[/PATH] | --archive FILE | --build] [--check | --no-backup]
#
# Install this folder's version with your tasks: stop Runlane and your applications' workers, make a backup, migrate
# the database and start Runlane. If the database needs no migration, only the processes are replaced.
# Without an option, the images come from the same source as last time. If the script is interrupted, repeat it.
#
#   --check       Only get the images, and list the applications that you must rebuild.
#   --no-backup   Make no backup. A rollback needs one.
. "$(dirname "$0")/common.sh"

# Usage: list_processes [COMMAND]. Lists the containers of Runlane's own images whose command begins with this pattern.
list_processes() {
    docker ps --all --quiet --filter "label=com.docker.compose.project=$project" --filter label=com.docker.compose.oneoff=False |
        inspect '{{.Id}} {{.Config.Image}} {{range .Config.Cmd}}{{.}} {{end}}' | sed -nE "s/^(\w+) runlane(-\w+)?:\S+ ${1:-}.*/\1/p"
}

# Usage: check [OPTION OF `runlane admin migrate --check`]...
check() { RUNLANE_TAG=$tag run_once admin admin migrate --check "$@" </dev/null 2>&1; }

# Sets `state` to current, outdated (the installed version can run), interrupted (no version can) or refused.
read_state() {
    local report status=0
    report=$(check --json) || status=$?
    if [[ $status -eq 0 ]]; then
        state=current
    elif [[ $status -ne 10 ]]; then
        state=refused
        say "$report"
    elif [[ $report =~ \"is_interrupted\":\ *true ]]; then
        state=interrupted
    else
        state=outdated
    fi
}

# Lists the releases that must be rebuilt, with their images and the runs that need them.
list_releases() {
    local options
    mapfile -t options < <(
        list_app_workers --quiet | inspect '--image={{.Config.Hostname}}={{.Config.Image}}'
        list_processes 'worker queue' | inspect '--image={{.Config.Hostname}}=deploy/tasks'
    )
    # Its closing advice is to migrate by hand.
    check "${options[@]}" | sed '/^error: /,$d' >&2 || true
    [[ -z $(get_setting RUNLANE_WORK_APPS) ]] || say 'This script has rebuilt deploy/tasks.'
}

# Prints the commands that replace the containers of deploy/app.sh, if there are any.
describe_applications() {
    local groups count image credential workspaces options
    groups=$(list_app_workers --quiet |
        inspect '{{.Config.Image}} ={{index .Config.Labels "runlane.credential"}} {{index .Config.Labels "runlane.workspaces"}}' | sort | uniq -c)
    [[ -n $groups ]] || return 0
    echo "Rebuild these applications with this version's wheels, from the same source and with the same APP_RELEASE, under a new tag."
    echo 'Their tasks and steps wait until you start them after the upgrade. Add the --env-file and --network that you used.'
    while read -r count image credential workspaces; do
        # A worker without a credential serves all workspaces.
        if [[ $credential == = || $workspaces == '*' ]]; then
            options=' --all-workspaces'
        else
            options=${workspaces:+ --workspace ${workspaces//,/ --workspace }}
        fi
        [[ $count -eq 1 ]] || options+=" --workers $count"
        echo "  deploy/app.sh start NEW_IMAGE$options    # replaces $image"
    done <<<"$groups"
}

# Stops the containers on standard input. A process gives up by itself 30 s after its drain timeout.
stop_containers() {
    local ids limit_s
    ids=$(cat)
    limit_s=$(inspect '{{range .Config.Env}}{{println .}}{{end}}' <<<"$ids" |
        awk -F = -v max=30 'toupper($1) == "RUNLANE_DRAIN_TIMEOUT_S" && $2 + 0 > max {max = $2 + 0} END {print int(max) + 40}')
    xargs --no-run-if-empty docker stop -t "$limit_s" <<<"$ids" >/dev/null
}

stop_installation() {
    say 'Stopping the workers, which first finish their running tasks and steps…'
    # Until then, they need the API and the gateway.
    { list_app_workers --quiet && list_processes 'worker '; } | stop_containers
    list_processes | stop_containers
}

# The migration's container outlives a killed script, and would change the database after its state was read.
end_migration() { docker rm --force "$project-migration" >/dev/null 2>&1 || true; }

describe_rollback() {
    [[ $backup == none ]] || say "To roll back, get the files of the previous version, and run: deploy/restore.sh $backup --replace"
}

# Runs when the script ends between the stop and the end of the migration.
recover() {
    end_migration
    [[ -z $(get_setting UPGRADE_BACKUP) ]] || read_state
    if [[ $state == outdated ]]; then
        unset_setting UPGRADE_BACKUP
        { list_processes && list_app_workers --quiet; } | xargs --no-run-if-empty docker start >/dev/null
        fail "The upgrade failed, and the database is unchanged. Runlane $(get_setting RUNLANE_TAG) is starting again."
    fi
    describe_rollback
    fail 'The migration did not finish, so Runlane stays stopped. Remove the cause above, and repeat deploy/upgrade.sh.'
}

read_options "$@"
mode=${arguments[*]}
[[ $mode =~ ^(--check|--no-backup)?$ ]] || usage
check_settings
require_installation
if [[ -n $(get_setting RUNLANE_WORK_APPS) ]] && grep -qs worker-queue docker-compose.override.yml && ! grep -q worker-tasks docker-compose.override.yml; then
    fail 'docker-compose.override.yml changes worker-queue, but your tasks run in the service worker-tasks.' \
        'Move what they need there, or add `worker-tasks: {}` if they need nothing.'
fi
provide_images
project=$(project_name)
deploy/make-secrets.sh
up --no-recreate postgres
# The rest of this file grants privileges, which would put roles into the backup that its version may not have.
sed '/^\\connect /,$d' $init_sql | run_init_sql
[[ $mode == --check ]] || end_migration
read_state
[[ $state != refused ]] || fail 'The database cannot be upgraded, for the reason above. Nothing was stopped.'
# Set from the backup until the end of the migration. It is in .env, so that every restore clears it.
backup=$(get_setting UPGRADE_BACKUP)

if [[ $state == current && -z $backup ]]; then
    say 'The database needs no migration, so your applications keep running.'
    [[ $mode != --check ]] || exit 0
    [[ $mode == --no-backup ]] || deploy/backup.sh
    remember_source
    start "$tag"
    exit
fi

list_releases
applications=$(describe_applications)
say "$applications"
[[ $mode != --check ]] || exit 0

# The installed version may have run since an earlier attempt made its backup.
[[ $state != outdated ]] || { unset_setting UPGRADE_BACKUP && backup=''; }
: "${backup:=none}"
trap recover EXIT
stop_installation
if [[ $state == outdated && $mode != --no-backup ]]; then
    backup=$(deploy/backup.sh)
fi
set_setting UPGRADE_BACKUP "'$backup'"
[[ $backup == none ]] || echo "$backup"

up --no-recreate postgres s3
prepare_database
keep_task_workspaces
RUNLANE_TAG=$tag run_once --name "$project-migration" admin admin migrate </dev/null >&2

trap 'describe_rollback; say "$applications"' EXIT
remove_app_workers
set_setting RUNLANE_TAG "$tag"
remember_source
unset_setting UPGRADE_BACKUP
start "$tag"
