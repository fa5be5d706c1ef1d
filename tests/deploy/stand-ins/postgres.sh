#!/bin/sh
# The documented behaviour of the PostgreSQL image's entry point, as far as docker-compose.yml uses it.
set -eu

[ "$(id -u)" != 0 ] || exec setpriv --reuid=postgres --regid=postgres --init-groups sh "$0" "$@"
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    # shellcheck disable=SC2086 # word splitting is intended
    initdb --username="$POSTGRES_USER" --pwfile="$POSTGRES_PASSWORD_FILE" $POSTGRES_INITDB_ARGS
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
    pg_ctl start --wait --options "-c listen_addresses=''"
    for script in /docker-entrypoint-initdb.d/*.sh; do "$script"; done
    pg_ctl stop --wait
fi
exec "$@" -c 'listen_addresses=*'
