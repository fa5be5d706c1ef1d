#!/usr/bin/env bash
# usage: deploy/app.sh start IMAGE [--env-file FILE] [--workers N] [--network NAME] | stop IMAGE | logs IMAGE | list
#
# Run queue workers from your application's own image, beside those of other images. Runlane's servers keep running.
# See docs/guides/production.md. To apply changed settings, repeat `start` with all its options.
#
#   --env-file FILE   Your application's environment variables, in addition to those in .env.
#   --workers N       The number of containers. Defaults to 1.
#   --network NAME    A further Docker network to join, such as that of your database.
. "$(dirname "$0")/common.sh"

compose() { docker compose --project-name "$project" --project-directory . "${files[@]}" "$@"; }

start_workers() {
    local limit_s
    has_image "$APP_IMAGE" || docker pull "$APP_IMAGE" >&2 || fail "Cannot find the image $APP_IMAGE. Build it, or check its name."
    [[ $(docker image inspect --format '{{.Config.Entrypoint}} {{.Config.Cmd}}' "$APP_IMAGE") == *'worker queue'* ]] ||
        fail "The command of $APP_IMAGE starts no queue worker. Build the stage \`worker\` of docs/guides/production.md."
    limit_s=$(get_setting START_TIMEOUT_S)
    if ! compose up --wait --wait-timeout "${limit_s:-900}" >&2; then
        compose logs --tail 30 >&2
        # Left to restart, it could become ready after a later release, and replace that.
        compose down >&2
        fail "The workers of $APP_IMAGE did not become ready, and were removed. The reason is above."
    fi
    say "The workers of $APP_IMAGE are running."
    compose logs --no-log-prefix | grep -E 'release_(not_)?current' | tail -n 1 | grep release_not_current >&2 || true
    say 'To see which release new runs use, run: deploy/runlane workflow releases'
}

command=${1:-}
[[ $* == list || ($command =~ ^(stop|logs)$ && $# -eq 2) || ($command == start && ${2:--} != -*) ]] || usage
require_installation
if [[ $command == list ]]; then
    list_app_workers --format 'table {{.Image}}\t{{.Status}}\t{{.Names}}'
    exit
fi

temporary=$(mktemp -d)
trap 'rm -r "$temporary"' EXIT
INSTALLATION=$(project_name)
export INSTALLATION APP_IMAGE=$2 APP_WORKERS=1 APP_ENV_FILE=$temporary/empty SETTINGS_FILE=$temporary/settings
touch "$APP_ENV_FILE"
# These settings describe the code in deploy/tasks.
grep -viE '^\s*(export\s+)?RUNLANE_WORK_APP' .env >"$SETTINGS_FILE"
name=${APP_IMAGE##*/} && name=${name,,}
project=$INSTALLATION-${name//[^a-z0-9]/-}-$(checksum <<<"$APP_IMAGE")
files=(--file deploy/app.compose.yml)

shift 2
while [[ $# -gt 0 ]]; do
    [[ $# -gt 1 ]] || usage
    case $1 in
    --env-file)
        APP_ENV_FILE=$(absolute "$2")
        [[ -f $APP_ENV_FILE ]] || fail "--env-file '$2' is not a file. Check its path."
        ;;
    --workers)
        APP_WORKERS=$2
        [[ $2 =~ ^[1-9][0-9]{0,2}$ ]] || fail "--workers '$2' is invalid. Use a number from 1 to 999."
        ;;
    --network)
        docker network inspect -- "$2" >/dev/null || fail "There is no network '$2'. See: docker network ls"
        echo "{services: {worker: {networks: [own$#]}}, networks: {own$#: {name: '$2', external: true}}}" >"$temporary/$#.yml"
        files+=(--file "$temporary/$#.yml")
        ;;
    *) say "error: Unknown option $1." && usage ;;
    esac
    shift 2
done

[[ $command == start || -n $(compose ps --all --quiet) ]] || fail "$APP_IMAGE has no workers. See: deploy/app.sh list"
case $command in
start) start_workers ;;
stop) compose down >&2 ;;
logs) compose logs ;;
esac
