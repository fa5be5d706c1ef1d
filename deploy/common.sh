# shellcheck shell=bash
# Functions of the scripts that operate docker-compose.yml. They run in the root of the checkout.
set -euo pipefail
caller_dir=$PWD
cd "$(dirname "${BASH_SOURCE[0]}")/.."
umask 022

secrets=deploy/secrets
# The tags that have started successfully, oldest first.
versions=deploy/versions
declare -A images=([runtime]=runlane [tasks]=runlane-tasks [scanner]=runlane-scanner)

say() { printf '%s\n' "$*" >&2; }
fail() { say "error: $*" && exit 1; }
checksum() { cksum | cut -d ' ' -f 1; }
absolute() { (cd "$caller_dir" && realpath -m -- "$1"); }

# Prints the comment at the top of the calling script.
usage() {
    sed -n '1d; /^#/!q; s/^# \?//p' "$(absolute "$0")" >&2
    exit 2
}

get_setting() { [[ ! -e .env ]] || sed -n "s/^$1=//p" .env | tail -n 1 | tr -d "\"'\r"; }

set_setting() {
    local others
    others=$(grep -sv "^$1=" .env) || true
    (umask 077 && printf '%s\n' ${others:+"$others"} "$1=$2" >.env)
}

require_docker() {
    docker compose version >/dev/null 2>&1 || fail 'Install Docker and its Compose plugin, version 2.20 or later.'
    docker ps >/dev/null || fail 'Cannot reach the Docker engine. Start it, or join the group `docker`.'
}

require_installation() {
    require_docker
    [[ -n $(get_setting RUNLANE_TAG) ]] || fail "Runlane is not installed in $PWD. Run deploy/install.sh."
}

# Usage: project_name [OPTION OF `docker compose`]... Compose finds volumes by this name, which checkouts may share.
project_name() {
    docker compose "$@" --project-directory . --file - config <<<'services: {none: {image: none}}' | sed -n 's/^name: //p'
}

has_data() { docker volume inspect "$1_postgres-data" >/dev/null 2>&1; }

# Usage: save_config ARCHIVE. Saves the operator's files.
save_config() (
    umask 077
    files=()
    for path in .env $secrets deploy/tasks deploy/files $versions docker-compose.override.yml; do
        [[ ! -e $path ]] || files+=("$path")
    done
    mkdir -p "$(dirname "$1")"
    tar -czf "$1" --exclude .venv "${files[@]}"
)

# Rejects the variables in .env that would have no effect, or would show a secret to every server process.
check_settings() {
    local name problems=()
    [[ -e .env ]] || return 0
    while read -r name || [[ -n $name ]]; do
        if grep -q "\${$name:" docker-compose.yml; then
            continue
        elif ! grep -q "^#$name=" .env.example; then
            problems+=("$name is not a setting. Check its spelling in .env.example.")
        elif grep -q "^  ${name,,}:" docker-compose.yml; then
            problems+=("$name is a secret. Its value belongs in the file $secrets/${name,,}.")
        elif grep -q "^ *$name: ." docker-compose.yml; then
            problems+=("$name is fixed by docker-compose.yml. Change it in docker-compose.override.yml.")
        fi
    done < <(sed -nE 's/^\s*(export\s+)?(RUNLANE_[^=: ]*).*/\2/Ip' .env)
    [[ ${#problems[@]} -eq 0 ]] || fail "Correct .env:$(printf '\n  %s' "${problems[@]}")"
}

# Prints VERSION-gCOMMIT.CHECKSUM. The checksum covers the build context, so a tag never gets new contents.
checkout_tag() {
    local commit contents
    commit=$(git rev-parse --short=8 HEAD 2>/dev/null) || true
    # shellcheck disable=SC2046 # word splitting is intended
    contents=$(find Dockerfile $(sed -n 's/^!//p' .dockerignore) \( -name __pycache__ -o -name .venv -o -name .git \) \
        -prune -o -type f -exec cksum {} + | LC_ALL=C sort | checksum)
    echo "$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)-${commit:+g$commit.}$contents"
}

has_images() { docker image inspect "${images[@]/%/:$1}" >/dev/null 2>&1; }

build_images() {
    local target
    ! has_images "$1" || return 0
    for target in runtime tasks scanner; do
        docker build --target $target --build-arg "REVISION=${1#*-}" --tag "${images[$target]}:$1" . >&2 ||
            fail "Cannot build the image ${images[$target]}. The reason is above."
    done
}

# Keeps the installed version if its images exist. Otherwise builds the checkout and selects that.
select_images() {
    local tag installed
    tag=$(checkout_tag) installed=$(get_setting RUNLANE_TAG)
    if [[ ! -s $versions ]] || ! has_images "$installed"; then
        build_images "$tag"
        set_setting RUNLANE_TAG "$tag"
    elif [[ $installed != "$tag" ]]; then
        say "Keeping version $installed. Run deploy/upgrade.sh to install the checkout's code and tasks ($tag)."
    fi
}

run_once() { docker compose --progress quiet run --rm --no-deps -T "$@"; }

# Usage: up [OPTION|SERVICE]... Waits until the services are healthy, or fails with those that are not.
up() {
    local id service state limit_s
    # The containers' users must read these, whatever the umask of the clone was.
    chmod a+rX deploy/{*.conf,*.yaml,postgres-init.sh,temporal-*.sh,files,monitoring{,/*}} runlane/local/embedded/postgres-init.sql
    limit_s=$(get_setting START_TIMEOUT_S)
    ! timeout --foreground "${limit_s:=900}" docker compose up --wait "$@" >&2 || return 0
    docker compose ps --all --format '{{.ID}} {{.Service}} {{.Status}}' | while read -r id service state; do
        [[ $state =~ unhealthy|starting|Exited\ \([^0] ]] || continue
        say $'\n'"== $service: $state"
        docker inspect --format '{{with .State.Health}}{{range .Log}}{{println .Output}}{{end}}{{end}}' "$id" |
            grep . | tail -n 1 || true
        docker logs --tail 15 "$id" 2>&1 | cut -c -800 || true
    done >&2
    fail "The services above failed, or were not healthy within $limit_s s. Remove the cause and run this again."
}

# Usage: start TAG [OPTION OF `runlane admin init`]... Running processes are replaced only after the migration succeeds.
start() {
    local profile key
    export RUNLANE_TAG=$1
    deploy/make-secrets.sh
    up postgres s3
    profile=$(run_once admin admin init "${@:2}" </dev/null) || fail 'The service admin could not prepare the database.'
    key=$(sed -n 's/.*"enrollment_key": *"\([^"]*\)".*/\1/p' <<<"$profile")
    if [[ -s $secrets/cli.json && $key != "$(<$secrets/runlane_worker_enrollment_key)" ]]; then
        # The workers were revoked with their key.
        docker compose rm --stop --force worker-scan >&2
        run_once volumes 'rm -f scan/worker*/worker.json' </dev/null
    fi
    printf '%s' "$key" >$secrets/runlane_worker_enrollment_key
    printf '%s\n' "$profile" >$secrets/cli.json
    set_setting RUNLANE_TAG "$1"
    set_setting CONFIG_CHECKSUM "$(cat deploy/*.{conf,yaml} deploy/monitoring/*.yml $secrets/* | checksum)"
    up --remove-orphans
    echo "$1" >>$versions
    say "Runlane $1 is running at $(get_setting RUNLANE_PUBLIC_URL)."
}
