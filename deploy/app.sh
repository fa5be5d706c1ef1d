#!/usr/bin/env bash
# usage: deploy/app.sh start IMAGE [WORKSPACES] [--env-file FILE] [--workers N] [--network NAME]
#        deploy/app.sh stop IMAGE [WORKSPACES] | logs IMAGE [WORKSPACES] | list
#
# Run queue workers from your application's own image, beside those of other images. Runlane's servers keep running.
# See docs/guides/production.md. To apply changed settings, repeat `start` with all its options.
#
# WORKSPACES are those that the workers' database credential can access. Name them if there are several. The same
# image can run once for each choice, so give `stop` and `logs` the choice that you gave `start`.
#
#   --workspace NAME   Serve this workspace. Repeatable.
#   --all-workspaces   Serve all workspaces, including future ones.
#   --env-file FILE    Your application's environment variables. Of those in .env, it gets only a worker's settings.
#   --workers N        The number of containers. Defaults to 1.
#   --network NAME     A further Docker network to join, such as that of your database.
. "$(dirname "$0")/common.sh"

compose() { docker compose --project-name "$project" --project-directory . "${files[@]}" "$@"; }

# All tags of an image share a credential for each choice of workspaces.
name_credential() {
    local repository=${APP_IMAGE%@*} name
    repository=${repository##*/}
    repository=${repository%:*}
    name=$(tr -s -c 'a-z0-9\n' _ <<<"app $repository${APP_WORKSPACES:+ ${APP_WORKSPACES/#\*/all}}")
    if [[ $name == "app_${repository//-/_}" && $repository != *[._]* && ${#name} -le 40 ]]; then
        echo "$name"
    else
        # Different choices must not get the same name by being shortened or respelt.
        echo "${name:0:28}__$(checksum <<<"$repository $APP_WORKSPACES")"
    fi
}

# Runlane's secrets and the variables of deploy/tasks may give access to other workspaces.
write_settings() {
    local name withheld=()
    grep -iE "$assignment($worker_settings|(HTTPS?|NO)_PROXY|OTEL_\w+|TZ)\s*=" .env |
        grep -viE "$assignment$otel_secrets\s*=|://[^/]*@" >"$SETTINGS_FILE" || true
    while read -r name; do
        [[ ! ${name^^} =~ ^(RUNLANE|COMPOSE|PIP)_ ]] || continue
        ! grep -qE "$assignment$name\s*=" "$SETTINGS_FILE" "$APP_ENV_FILE" || continue
        [[ ${name^^} != *_PROXY ]] && grep -qw "$name" docker-compose.yml deploy/common.sh || withheld+=("$name")
    done < <(sed -nE "s/$assignment(\w+)\s*=.*/\2/p" .env | sort -u)
    [[ ${#withheld[@]} -eq 0 ]] || say "The workers do not get ${withheld[*]} from .env. Put what they need into an --env-file."
}

start_workers() {
    local limit_s
    require_installed_version
    has_image "$APP_IMAGE" || docker pull "$APP_IMAGE" >&2 || fail "Cannot find the image $APP_IMAGE. Build it, or check its name."
    [[ $(docker image inspect --format '{{.Config.Entrypoint}} {{.Config.Cmd}}' "$APP_IMAGE") == *'worker queue'* ]] ||
        fail "The command of $APP_IMAGE starts no queue worker. Build the stage \`worker\` of docs/guides/production.md."
    docker network inspect "${INSTALLATION}_applications" >/dev/null 2>&1 ||
        fail 'Runlane is not running. Run deploy/install.sh.'
    write_settings
    mkdir -p $app_credentials
    [[ -s $app_credentials/$APP_CREDENTIAL ]] ||
        printf '%s' "postgresql://runlane_worker_$APP_CREDENTIAL:$(draw_password)@postgres:5432/runlane" >"$app_credentials/$APP_CREDENTIAL"
    label_secrets
    apply_credential "$app_credentials/$APP_CREDENTIAL" "$APP_WORKSPACES" ||
        fail "Cannot set up the credential $APP_CREDENTIAL. The reason is above. For a new password, delete $app_credentials/$APP_CREDENTIAL."
    limit_s=$(get_setting START_TIMEOUT_S)
    if ! compose up --wait --wait-timeout "${limit_s:-900}" >&2; then
        compose logs --tail 30 >&2
        # Left to restart, it could become ready after a later release, and replace that.
        compose down >&2
        fail "The workers of $APP_IMAGE did not become ready, and were removed. The reason is above." \
            'An image needs --app in its command, and the wheels of the installed version of Runlane.'
    fi
    say "The workers of $APP_IMAGE are running with the credential $APP_CREDENTIAL."
    compose logs --no-log-prefix | grep -E 'release_(not_)?current' | tail -n 1 | grep release_not_current >&2 || true
    say 'To see which release new runs use, run: deploy/runlane workflow releases'
}

command=${1:-}
[[ $* == list || ($command =~ ^(start|stop|logs)$ && ${2:--} != -*) ]] || usage
require_installation
if [[ $command == list ]]; then
    list_app_workers --format 'table {{.Image}}\t{{.Label "runlane.workspaces"}}\t{{.Label "runlane.credential"}}\t{{.Status}}\t{{.Names}}'
    exit
fi

temporary=$(mktemp -d)
trap 'rm -r "$temporary"' EXIT
INSTALLATION=$(project_name)
export INSTALLATION APP_IMAGE=$2 APP_WORKERS=1 APP_ENV_FILE=$temporary/empty SETTINGS_FILE=$temporary/settings
touch "$APP_ENV_FILE" "$SETTINGS_FILE"
files=(--file deploy/app.compose.yml)
workspaces=()

shift 2
while [[ $# -gt 0 ]]; do
    if [[ $1 == --all-workspaces ]]; then
        workspaces+=('*')
        shift
        continue
    fi
    [[ $# -gt 1 && ($command == start || $1 == --workspace) ]] || usage
    case $1 in
    --workspace)
        [[ $2 =~ ^[^-*,][^,]*$ ]] || fail "--workspace '$2' is invalid. Name one workspace, and repeat the option for others."
        workspaces+=("$2")
        ;;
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

APP_WORKSPACES=$(printf '%s\n' "${workspaces[@]}" | LC_ALL=C sort -u | paste -sd ,)
[[ $APP_WORKSPACES != *'*'* || $APP_WORKSPACES == '*' ]] || fail 'Give either --workspace or --all-workspaces.'
APP_CREDENTIAL=$(name_credential)
export APP_WORKSPACES APP_CREDENTIAL
name=${APP_IMAGE##*/} && name=${name,,}
project=$INSTALLATION-${name//[^a-z0-9]/-}-$(checksum <<<"$APP_IMAGE $APP_WORKSPACES")
[[ $command == start || -n $(compose ps --all --quiet) ]] ||
    fail "$APP_IMAGE has no workers with this choice of workspaces. See: deploy/app.sh list"
case $command in
start) start_workers ;;
stop) compose down >&2 ;;
logs) compose logs ;;
esac
