#!/bin/sh
# Create the Temporal namespace and search attributes. Idempotent.
# The address is in TEMPORAL_ADDRESS.
set -eu

namespace=${TEMPORAL_NAMESPACE:-default}
retention=${RUNLANE_TEMPORAL_RETENTION:-30d}

# The server opens its port before it is ready, and a new namespace takes a while to reach all its services.
deadline=$(($(date +%s) + 120))
retry() {
    until "$@"; do
        [ "$(date +%s)" -lt "$deadline" ] || exit 1
        sleep 1
    done
}

create_namespace() {
    temporal operator namespace describe --namespace "$namespace" >/dev/null 2>&1 ||
        temporal operator namespace create --namespace "$namespace" --retention "$retention"
}

retry create_namespace
present=$(retry temporal operator search-attribute list --namespace "$namespace")
for attribute in WorkspaceId:Keyword ProjectId:Keyword RunKind:Keyword RunStatus:Keyword RunKey:Keyword \
    Definition:Keyword ParentRun:Keyword Chain:Keyword Targets:KeywordList Tools:KeywordList JobRetries:Int; do
    name=${attribute%%:*}
    if ! printf '%s\n' "$present" | grep -qw "$name"; then
        retry temporal operator search-attribute create --namespace "$namespace" --name "$name" --type "${attribute##*:}"
    fi
done
