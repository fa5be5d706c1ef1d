#!/usr/bin/env bash
# usage: deploy/install.sh [OPTION]...
#
# Start Runlane with Docker Compose and print a sign-in link. Run it again to apply changed settings.
#
#   --registry HOST[/PATH]      Pull the images from this registry,
#   --archive FILE              or load them from a release's archive, which needs no network,
#   --build                     or build them from this clone, the default. The choice is remembered.
#   --feeds public|none|FOLDER  Load CVE data from its publishers and keep it current, or from downloaded files.
#                               A first installation in a terminal asks.
#   --url https://NAME[:PORT]   Where users and scan workers reach this machine. It is remembered.
#                               The default, https://localhost:8443, listens only on loopback.
#   --email ADDRESS             The operator to sign in. Defaults to the user name `admin`.
#   --allow CIDR                Allow scans of this non-public range. Repeatable.
#   --cert FILE --key FILE      Your own certificate chain and key, instead of a generated authority's.
#   --ca FILE                   The authority of your certificate, unless it is a public one.
. "$(dirname "$0")/common.sh"

# Replaces the certificate if it is ours, and is for another name or expires within a year.
issue_certificate() (
    cd $secrets
    request=(openssl req -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes)
    if [[ ! -s ca.pem ]]; then
        "${request[@]}" -x509 -days 7300 -subj '/CN=Runlane CA' -keyout ca.key -out ca.pem \
            -addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign \
            -addext subjectKeyIdentifier=hash
    fi
    if [[ -s tls.crt ]]; then
        [[ $(openssl x509 -in tls.crt -noout -issuer) == *'Runlane CA' ]] || return 0
        ! { covers_host tls.crt && openssl x509 -in tls.crt -checkend $((365 * 86400)) >/dev/null; } || return 0
    fi
    "${request[@]}" -subj /CN=Runlane -keyout tls.key |
        openssl x509 -req -days 825 -CA ca.pem -CAkey ca.key -set_serial "0x$(openssl rand -hex 16)" -out tls.crt \
            -extfile <(printf '%s\n' "subjectAltName=$name_type:$host" extendedKeyUsage=serverAuth authorityKeyIdentifier=keyid)
    chmod 644 tls.key
)

covers_host() { [[ $(openssl x509 -in "$1" -noout "$name_check" "$host") == *'does match'* ]]; }

# The queue worker loads them in the background.
load_feeds() {
    local worker=(docker compose exec -T worker-queue)
    if [[ $feeds == public ]]; then
        "${worker[@]}" runlane advisory sync --no-wait </dev/null
    else
        tar -chC "$feeds" . | "${worker[@]}" sh -c 'rm -rf feeds; mkdir feeds && tar -xC feeds && chmod -R u+rwX feeds' &&
            "${worker[@]}" runlane advisory sync --no-wait --from feeds </dev/null
    fi >&2
}

url=$(get_setting RUNLANE_PUBLIC_URL) email='' cert='' key='' ca='' feeds='' allow=()
read_options "$@"
set -- "${arguments[@]}"
while [[ $# -gt 0 ]]; do
    [[ $# -gt 1 ]] || usage
    case $1 in
    --url) url=${2%/} ;;
    --email) email=$2 ;;
    --feeds)
        feeds=$2
        [[ $2 == public || $2 == none ]] || { feeds=$(absolute "$2") && [[ -d $feeds ]]; } ||
            fail "--feeds '$2' is invalid. Use public, none or a folder of downloaded feeds."
        ;;
    --allow) allow+=(--allow "$2") ;;
    --cert | --key | --ca) printf -v "${1#--}" %s "$(absolute "$2")" ;;
    *) say "error: Unknown option $1." && usage ;;
    esac
    shift 2
done

[[ ${url:=https://localhost:8443} =~ ^https://([a-z0-9.-]+)(:([0-9]+))?$ ]] ||
    fail "The URL '$url' is invalid. Use https://NAME or https://NAME:PORT, with a lowercase name or an IPv4 address."
host=${BASH_REMATCH[1]} listen=${BASH_REMATCH[3]:-443} name_type=DNS name_check=-checkhost url=${url%:443}
[[ ! $host =~ ^[0-9.]+$ ]] || name_type=IP name_check=-checkip
[[ $host != localhost && $host != 127.0.0.1 ]] || listen=127.0.0.1:$listen

check_settings
command -v openssl >/dev/null || fail 'Install openssl.'
if [[ ! -s $secrets/postgres_password ]] && project=$(project_name 2>/dev/null) && has_data "$project"; then
    fail "The Compose project '$project' has data, but its secrets are not in $PWD/$secrets. Use its own clone," \
        'run deploy/restore.sh, or set another COMPOSE_PROJECT_NAME in .env.'
fi
deploy/make-secrets.sh
if [[ -n $cert$key$ca ]]; then
    [[ -r $cert && -r $key && $(openssl x509 -in "$cert" -noout -pubkey) == "$(openssl pkey -in "$key" -pubout)" ]] ||
        fail "--cert ($cert) and --key ($key) must be a PEM certificate and its key."
    covers_host "$cert" || fail "$cert is not valid for $host. Check --url."
    openssl verify ${ca:+-CAfile "$ca"} -untrusted "$cert" "$cert" >&2 ||
        fail "Workers would not trust $cert. Include its intermediate certificates, and name a private authority with --ca."
    install -m 644 "$cert" $secrets/tls.crt
    install -m 644 "$key" $secrets/tls.key
    [[ -z $ca ]] || install -m 644 "$ca" $secrets/ca.pem
fi
issue_certificate
covers_host $secrets/tls.crt || fail "Your certificate is not valid for $host. Give another with --cert and --key."
if [[ $url != "$(get_setting RUNLANE_PUBLIC_URL)" || -z $(get_setting HTTPS_LISTEN) ]]; then
    set_setting RUNLANE_PUBLIC_URL "$url"
    set_setting HTTPS_LISTEN "$listen"
fi
# A repeated run must not bring back an operator who was removed.
[[ -s $versions ]] || email=${email:-admin}

require_docker
if [[ -z $feeds && ! -s $versions ]]; then
    feeds=none
    if [[ -t 0 && -t 2 ]] && read -rp 'Download CVE data from NVD, CISA and other publishers, and keep it current? [Y/n] ' answer; then
        [[ ${answer:-y} != [yY]* ]] || feeds=public
    fi
fi
if [[ -s $versions ]]; then
    require_installed_version
    say "Keeping version $(get_setting RUNLANE_TAG). Run deploy/upgrade.sh to install other images, code or tasks."
else
    select_images
fi
start "$(get_setting RUNLANE_TAG)" "${allow[@]}"
if [[ -n $email ]]; then
    say "If your browser does not trust the certificate, import $secrets/ca.pem. Sign in as $email:"
    run_once admin sign-in "$email" --group operators </dev/null
else
    say 'For a sign-in link, run: deploy/runlane sign-in [EMAIL]'
fi
if [[ $feeds == none ]]; then
    say 'Without CVE data, scans do not check versions against advisories. To load it: deploy/install.sh --feeds public'
elif [[ -n $feeds ]]; then
    load_feeds || fail "Runlane is running, but cannot load --feeds $feeds. Remove the cause above and run this again."
    say 'CVE data is loading. Follow it with: deploy/runlane advisory feeds'
fi
