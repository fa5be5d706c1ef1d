# shellcheck shell=bash
# Functions of the scripts that operate docker-compose.yml. They run in the root of the checkout.

# Any shell must understand this check.
case "$(uname -sm) ${BASH_VERSION:-none}" in
*' none' | Linux*\ [1-3].* | Linux*\ 4.[0-3].*) problem="bash 4.4 or later, but found ${BASH_VERSION:-another shell}" ;;
'Linux x86_64 '* | 'Linux aarch64 '*) problem= ;;
*) problem="Linux on x86-64 or arm64, but found $(uname -sm). Use a Linux virtual machine" ;;
esac
for program in find grep realpath sed tar timeout; do
    case $($program --version 2>&1) in
    'This is not GNU'* | *BusyBox*) false ;;
    *GNU* | *uutils*) ;;
    *) false ;;
    esac || problem=${problem:-"GNU's $program. Install the packages coreutils, findutils, grep, sed and tar"}
done
[ -z "$problem" ] || { echo "error: $0 needs $problem." >&2 && exit 1; }

set -euo pipefail
caller_dir=$PWD
cd "$(dirname "${BASH_SOURCE[0]}")/.."
umask 022

secrets=deploy/secrets
# The database URLs of deploy/app.sh, in one file for each credential.
app_credentials=$secrets/applications
init_sql=runlane/local/embedded/postgres-init.sql
# The tags that have started successfully, oldest first.
versions=deploy/versions
# The images of a release, by their target in the Dockerfile. Each installation adds runlane-tasks.
declare -A images=([runtime]=runlane [scanner]=runlane-scanner)
release=$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)
# `build`, an archive's absolute path or a registry, if an option chose one.
images_from=''
# Regular expressions: the start of a line in .env, the settings that an application's worker reads, and secret variables.
assignment='^\s*(export\s+)?'
worker_settings='RUNLANE_(WORK_((ASYNC_)?SLOTS|MEMORY_LIMIT_MB|AGING_INTERVAL_S)|DATABASE_POOL_SIZE|DRAIN_TIMEOUT_S|LOG_(FORMAT|LEVEL)|REDACTION)|PIPELINE_WORK_\w+'
otel_secrets='OTEL_\w+_(HEADERS|CLIENT_KEY)'

say() { printf '%s\n' "$*" >&2; }
fail() { say "error: $*" && exit 1; }
checksum() { cksum | cut -d ' ' -f 1; }
draw_password() { od -An -N 32 -tx1 /dev/urandom | tr -d ' \n'; }
absolute() { (cd "$caller_dir" && realpath -m -- "$1"); }

# Prints the comment at the top of the calling script.
usage() {
    sed -n '1d; /^#/!q; s/^# \?//p' "$(absolute "$0")" >&2
    exit 2
}

get_setting() { [[ ! -e .env ]] || sed -nE "s/\s+#.*//; s/^\s*(export\s+)?$1\s*=\s*//p" .env | tail -n 1 | tr -d "\"'\r"; }

set_setting() {
    local others
    others=$(grep -sv "^$1=" .env) || true
    (umask 077 && printf '%s\n' ${others:+"$others"} "$1=$2" >.env)
}

unset_setting() { ! grep -qs "^$1=" .env || sed -i --follow-symlinks "/^$1=/d" .env; }

require_docker() {
    docker compose version >/dev/null 2>&1 || fail 'Install Docker and its Compose plugin, version 2.20 or later.'
    docker ps >/dev/null || fail 'Cannot reach the Docker engine. Start it, or join the group `docker`.'
}

require_installation() {
    require_docker
    [[ -n $(get_setting RUNLANE_TAG) ]] || fail "Runlane is not installed in $PWD. Run deploy/install.sh."
    # Compose needs every file of this version, even before the upgrade to it.
    [[ -e $secrets/tasks.env ]] || deploy/make-secrets.sh
}

require_no_upgrade() {
    local backup
    backup=$(get_setting UPGRADE_BACKUP)
    [[ -z $backup ]] || fail "An upgrade is unfinished. Repeat deploy/upgrade.sh, or restore the backup that it made ($backup)."
}

# Whether the images of a tag exist, and belong with the files in this folder.
can_start() { [[ $1 == "$release"-* ]] && has_images "$1"; }

# Only deploy/upgrade.sh may change the version, because it stops the processes and makes a backup first.
require_installed_version() {
    require_no_upgrade
    can_start "$(get_setting RUNLANE_TAG)" ||
        fail "The installed images ($(get_setting RUNLANE_TAG)) are missing, or are not of this folder's version $release. Run deploy/upgrade.sh."
}

# Usage: project_name [OPTION OF `docker compose`]... Compose finds volumes by this name, which checkouts may share.
project_name() {
    docker compose "$@" --project-directory . --file - config <<<'services: {none: {image: none}}' | sed -n 's/^name: //p'
}

# Usage: list_app_workers [OPTION OF `docker ps`]... Lists the containers of deploy/app.sh.
list_app_workers() { docker ps --all --filter "label=runlane.app-of=$(project_name)" "$@"; }

# Usage: inspect FORMAT. Describes the containers on standard input.
inspect() { xargs --no-run-if-empty docker inspect --format "$1"; }

remove_app_workers() {
    local projects name
    projects=$(list_app_workers --format '{{.Label "com.docker.compose.project"}}' | sort -u)
    list_app_workers --quiet | xargs --no-run-if-empty docker rm --force >/dev/null
    for name in $projects; do docker network prune --force --filter "label=com.docker.compose.project=$name" >/dev/null; done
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
    ! grep -qsE '^[^#]*RUNLANE_WORK_APPS' docker-compose.override.yml ||
        fail 'Move RUNLANE_WORK_APPS from docker-compose.override.yml to .env, which starts the service worker-tasks.'
}

# Usage: read_options ARGUMENT... Sets `images_from`, and leaves the other arguments in `arguments`.
read_options() {
    arguments=()
    while [[ $# -gt 0 ]]; do
        [[ $1 != --*=* ]] || set -- "${1%%=*}" "${1#*=}" "${@:2}"
        [[ -z $images_from || ! $1 =~ ^--(registry|archive|build)$ ]] || fail 'Give only one of --registry, --archive and --build.'
        case $1 in
        --build) images_from=build ;;
        --registry) check_registry "${2:-}" && images_from=${2%/} && shift ;;
        --archive)
            images_from=$(absolute "${2:-.}")
            [[ -f $images_from ]] || fail "--archive '${2:-}' is not a file. Give a release's runlane-$release-images-*.tar.gz."
            shift
            ;;
        *) arguments+=("$1") ;;
        esac
        shift
    done
}

# Docker would look for a name without a host on Docker Hub, where it may belong to anybody.
check_registry() {
    [[ $1 =~ ^[a-zA-Z0-9.-]+(:[0-9]+)?(/[a-z0-9._-]+)*/?$ && ${1%%/*} =~ [.:]|^localhost$ ]] ||
        fail "The registry '$1' is invalid. Use HOST[:PORT][/PATH] in lowercase, as in registry.example.com/security."
}

list_checksums() {
    local path
    for path; do
        [[ ! -e $path ]] || find "$path" \( -name __pycache__ -o -name .venv -o -name .git \) -prune -o -type f -exec cksum {} +
    done | LC_ALL=C sort
}

list_upstream_images() { sed -n '/image: runlane/d; s/^ *image: //p' docker-compose.yml | sort -u; }
has_image() { docker image inspect "$@" >/dev/null 2>&1; }
has_images() { has_image "${images[@]/%/:$1}" "runlane-tasks:$1"; }
engine_arch() { docker version --format '{{.Server.Arch}}'; }

# Prints a setting from .env, with its references to others expanded, or else from the environment. Its name may be lowercase.
get_build_setting() {
    local lower=${1,,} rest value=''
    rest=$(get_setting "($1|$lower)")
    while [[ $rest =~ ^(.*)\$\{([A-Za-z_][A-Za-z0-9_]*)\}(.*)$ ]]; do
        rest=${BASH_REMATCH[1]} value=$(printenv "${BASH_REMATCH[2]}" || get_setting "${BASH_REMATCH[2]}")${BASH_REMATCH[3]}$value
    done
    value=$rest$value
    echo "${value:-${!1:-${!lower:-}}}"
}

# Usage: build IMAGE [OPTION OF `docker build`]... Settings may hold passwords, so they stay out of the process list.
build() (
    ! has_image "$1" || return 0
    for name in {HTTP,HTTPS,NO}_PROXY PIP_{INDEX_URL,EXTRA_INDEX_URL,TRUSTED_HOST} DEBIAN_MIRROR NUCLEI_TEMPLATES; do
        lower=${name,,} value=$(get_build_setting "$name")
        [[ -n $value ]] || continue
        export "$name=$value" "$lower=$value"
        set -- "$@" --build-arg "$name"
        # apt reads only the lowercase names, and fetches Debian's packages without TLS.
        [[ $name != *_PROXY ]] || set -- "$@" --build-arg "$lower"
    done
    if [[ -z ${HTTP_PROXY:-} && -n ${HTTPS_PROXY:-} ]]; then
        export http_proxy=$HTTPS_PROXY
        set -- "$@" --build-arg http_proxy
    fi
    docker build --tag "$@" . >&2 ||
        fail "Cannot build the image $1. The reason is above. For proxies and mirrors, see docs/operations/images.md."
)

# Builds the checkout, and sets `tag` to VERSION-gCOMMIT.CHECKSUM. The checksum keeps a tag from getting new contents.
build_images() {
    local commit contents target
    [[ -e Dockerfile ]] || fail 'Name the images with --registry or --archive. Building them needs a clone of the source.'
    commit=$(git rev-parse --short=8 HEAD 2>/dev/null) || true
    # shellcheck disable=SC2046 # word splitting is intended
    contents=$({ list_checksums Dockerfile $(sed -n 's/^!//p' .dockerignore) && get_build_setting NUCLEI_TEMPLATES; } | checksum)
    tag=$release-${commit:+g$commit.}$contents
    for target in "${!images[@]}"; do
        build "${images[$target]}:$tag" --target "$target" --build-arg "REVISION=${tag#*-}"
    done
}

# Usage: pull_images REGISTRY. Compose pulls the upstream images that it lacks from their publishers.
pull_images() {
    local image
    for image in "${images[@]/%/:$release}"; do
        docker pull "$1/$image" >&2 || fail "Cannot pull $1/$image. Check --registry, or run: docker login ${1%%/*}"
        docker tag "$1/$image" "$image"
    done
    for image in $(list_upstream_images); do
        has_image "$image" || ! docker pull "$1/$image" >/dev/null 2>&1 || docker tag "$1/$image" "$image"
    done
}

load_images() {
    local image loaded
    say "Loading the images in $1…"
    loaded=$(docker load --input "$1") || fail "Cannot load $1. Compare it with the release's SHA256SUMS, or give another --archive."
    for image in "${images[@]/%/:$release}"; do
        grep -qxF "Loaded image: $image" <<<"$loaded" || fail "$1 lacks the image $image. Give the --archive of version $release."
    done
}

# Usage: fetch_images SOURCE. Gives the engine this release's images, unless they are to be built.
fetch_images() {
    local arch
    case $1 in
    build | '' | "${fetched_source:-}") return ;;
    /*) load_images "$1" ;;
    *) pull_images "$1" ;;
    esac
    fetched_source=$1
    arch=$(docker image inspect --format '{{.Architecture}}' "runlane:$release")
    [[ $arch == "$(engine_arch)" ]] || fail "The images of $1 are for $arch. Use those for $(engine_arch)."
}

# Provides all images from the chosen or remembered source, adds the operator's tasks and sets `tag`.
provide_images() {
    local image
    : "${images_from:=$(get_setting IMAGES_FROM)}"
    if [[ ${images_from:=build} == build ]]; then
        build_images
    else
        fetch_images "$images_from"
        tag=$release-$({ docker image inspect --format '{{.Id}}' "${images[@]/%/:$release}" && list_checksums deploy/tasks*; } | checksum)
        for image in "${images[@]}"; do docker tag "$image:$release" "$image:$tag"; done
    fi
    if compgen -G 'deploy/tasks/*' >/dev/null; then
        build "runlane-tasks:$tag" --file deploy/tasks.Dockerfile --build-arg "IMAGE=runlane:$tag"
    else
        docker tag "runlane:$tag" "runlane-tasks:$tag"
    fi
}

remember_source() { [[ $images_from == "$(get_setting IMAGES_FROM)" ]] || set_setting IMAGES_FROM "$images_from"; }

# Provides the images of this folder's version, and makes them the installed ones.
select_images() {
    provide_images
    remember_source
    set_setting RUNLANE_TAG "$tag"
}

run_once() { docker compose --progress quiet run --rm --no-deps -T "$@"; }
run_sql() { docker compose exec -T postgres psql --username postgres --dbname runlane -AtqX --set ON_ERROR_STOP=1; }

# Compose has no option that labels the files of secrets.
label_secrets() { ! selinuxenabled 2>/dev/null || chcon -R -t container_file_t $secrets; }

# Runs deploy/postgres-init.sh with the SQL on standard input. The container may have another version's files mounted.
run_init_sql() {
    docker compose exec -T --env RUNLANE_POSTGRES_INIT_SQL=- --env PGOPTIONS=--client-min-messages=warning postgres \
        sh -c "$(<deploy/postgres-init.sh)" >&2 || fail 'Cannot set up the roles in PostgreSQL. The reason is above.'
}

# Creates the roles that a migration needs, and sets their passwords.
prepare_database() { run_init_sql <$init_sql; }

# Before a migration: in a database without credentials, deploy/tasks has served all workspaces, and must go on doing so.
keep_task_workspaces() {
    local is_needed
    [[ -n $(get_setting RUNLANE_WORK_APPS) && -z $(get_setting TASKS_WORKSPACES) ]] || return 0
    is_needed=$(run_sql <<<"SELECT to_regclass('worker_credentials') IS NULL AND count(*) > 1 FROM workspaces")
    [[ $is_needed == t ]] || return 0
    set_setting TASKS_WORKSPACES '*'
    say 'deploy/tasks keeps serving all workspaces. To limit it, change TASKS_WORKSPACES in .env.'
}

# Usage: apply_credential FILE WORKSPACES. Creates or updates the worker's credential whose URL is in the file.
# WORKSPACES is a comma-separated list, `*` for all, or empty for the default of `runlane admin credential apply`.
apply_credential() {
    local names options=(--all-workspaces)
    IFS=, read -ra names <<<"${2//, /,}"
    [[ $2 == '*' ]] || options=("${names[@]/#/--workspace=}")
    RUNLANE_DATABASE_WORKER_URL=$(<"$1") run_once --env RUNLANE_DATABASE_WORKER_URL admin \
        admin credential apply "${options[@]}" </dev/null >&2
}

# Writes the files that applications' workers get instead of .env and deploy/files, which can hold Runlane's secrets.
write_worker_files() {
    local authorities
    sed -E "/$assignment($worker_settings|RUNLANE_WORK_APP\w+)\s*=/Ib; /$assignment((RUNLANE|PIP)_\w+|CONFIG_CHECKSUM|$otel_secrets)\s*=/Id" \
        .env >$secrets/tasks.env
    authorities=$(get_setting RUNLANE_CA_FILE)
    if [[ -n $authorities ]]; then
        run_once --entrypoint sed admin -n '/-BEGIN CERTIFICATE-/,/-END CERTIFICATE-/p' "$authorities" </dev/null
    fi >$secrets/worker_ca.pem
}

# Usage: up [OPTION|SERVICE]... Waits until the services are healthy, or fails with those that are not.
up() {
    local id service state limit_s
    # The containers' users must read these, whatever the umask of the clone was.
    chmod a+rX deploy/{*.conf,*.yaml,postgres-init.sh,temporal-*.sh,files,monitoring{,/*}} $init_sql
    label_secrets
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

# Usage: start TAG [OPTION OF `runlane admin init`]... Running processes are replaced only after that succeeds.
start() {
    local profile key
    export RUNLANE_TAG=$1
    deploy/make-secrets.sh
    up postgres s3
    prepare_database
    profile=$(run_once admin admin init "${@:2}" </dev/null) || fail 'The service admin could not prepare the database.'
    key=$(sed -n 's/.*"enrollment_key": *"\([^"]*\)".*/\1/p' <<<"$profile")
    if [[ -s $secrets/cli.json && $key != "$(<$secrets/runlane_worker_enrollment_key)" ]]; then
        # The workers were revoked with their key.
        docker compose rm --stop --force worker-scan >&2
        run_once volumes 'rm -f scan/worker*/worker.json' </dev/null
    fi
    printf '%s' "$key" >$secrets/runlane_worker_enrollment_key
    printf '%s\n' "$profile" >$secrets/cli.json
    if [[ -n $(get_setting RUNLANE_WORK_APPS) ]]; then
        apply_credential $secrets/runlane_database_worker_url "$(get_setting TASKS_WORKSPACES)" ||
            fail 'Cannot set up the credential of deploy/tasks. Name its workspaces as TASKS_WORKSPACES in .env, or for a new' \
                "password, delete $secrets/runlane_database_worker_url."
    fi
    set_setting RUNLANE_TAG "$1"
    write_worker_files
    # Compose notices a change of tasks.env by itself, and it must not restart Temporal and the proxies.
    set_setting CONFIG_CHECKSUM "$(grep -h --directories=skip --exclude=tasks.env '' deploy/*.{conf,yaml} deploy/monitoring/*.yml $secrets/* | checksum)"
    up --remove-orphans
    echo "$1" >>$versions
    say "Runlane $1 is running at $(get_setting RUNLANE_PUBLIC_URL)."
}
