# Bash functions that install Debian packages.

step() {
    printf '\n==> [%d s] %s\n' "$SECONDS" "$*"
    "$@"
}

can_install() {
    [[ $EUID -eq 0 ]] && command -v apt-get >/dev/null
}

apt_install() {
    if [[ -z ${apt_updated:-} ]]; then
        step apt-get update -q || return
        apt_updated=1
    fi
    step env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends "$@"
}

# Usage: ensure PROGRAM PACKAGE. Installs the Debian package unless the program is already on PATH.
ensure() {
    command -v "$1" >/dev/null && return
    if ! can_install; then
        printf '%s was not found. Install the %s package.\n' "$1" "$2" >&2
        return 1
    fi
    apt_install "$2"
}

packages=()
services=()

# Usage: optional PROGRAM PACKAGE. Selects the package for install_optional unless the program is on PATH.
optional() {
    command -v "$1" >/dev/null || packages+=("$2")
}

# Usage: optional_server PROGRAM PACKAGE SERVICE. An existing installation is not touched.
optional_server() {
    local PATH=$PATH:/usr/sbin
    if ! command -v "$1" >/dev/null; then
        packages+=("$2")
        services+=("$3")
    fi
}

# Tests start their own servers, so the packages' services are neither started (see invoke-rc.d(8))
# nor left enabled.
install_optional() (
    [[ ${#packages[@]} -gt 0 ]] || return 0
    if ! can_install; then
        printf 'Tests that need these packages will be skipped: %s\n' "${packages[*]}" >&2
        return 0
    fi
    PATH=$PATH:/usr/sbin policy=/usr/sbin/policy-rc.d
    [[ ! -e $policy ]] || mv "$policy" "$policy.saved"
    trap 'rm -f "$policy"; [[ ! -e $policy.saved ]] || mv "$policy.saved" "$policy"' EXIT
    printf '#!/bin/sh\nexit 101\n' >"$policy"
    chmod +x "$policy"
    # One unavailable package fails the whole command, so the others are then installed one by one.
    apt_install "${packages[@]}" || for package in "${packages[@]}"; do
        apt_install "$package" || printf 'Tests that need %s will be skipped.\n' "$package" >&2
    done
    for service in "${services[@]}"; do
        update-rc.d "$service" disable || true
    done
)

# Selects the programs that the tests outside `make test` use, apart from the servers of the checks.
select_test_programs() {
    optional nmap nmap
    optional ip iproute2
    optional iptables iptables
    optional_server nginx nginx nginx
    optional_server squid squid squid
    optional_server nsd nsd nsd
    optional_server sshd openssh-server ssh
    optional_server pgbouncer pgbouncer pgbouncer
    optional chromium chromium
    optional chromium-headless-shell chromium-headless-shell
    optional dockerd docker.io
    optional busybox busybox-static
    optional redis-server redis-server
    optional rclone rclone
    optional_server promtool prometheus prometheus
}
