#!/bin/sh
# Migrate both Temporal databases. Idempotent.
set -eu

SQL_PASSWORD=$(cat "${RUNLANE_SECRETS_DIR:-/run/secrets}/temporal_password")
export SQL_PASSWORD

for pair in temporal:temporal temporal_visibility:visibility; do
    database=${pair%%:*}
    versions=/etc/temporal/schema/postgresql/v12/${pair##*:}/versioned
    tool="temporal-sql-tool --plugin postgres12 --ep ${POSTGRES_SEEDS:-postgres} -p 5432 -u temporal --db $database"
    # shellcheck disable=SC2086 # word splitting is intended
    $tool setup-schema -v 0.0
    # shellcheck disable=SC2086
    $tool update-schema -d "$versions"
done
