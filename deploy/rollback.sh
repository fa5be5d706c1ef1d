#!/usr/bin/env bash
# usage: deploy/rollback.sh [TAG]
#
# Run the images of an earlier version on the current data. The default is the last other version that was healthy.
# `docker images runlane` lists the tags.
. "$(dirname "$0")/common.sh"

[[ $# -le 1 && ${1:-} != -* ]] || usage
require_installation
tag=${1:-$(grep -svxF "$(get_setting RUNLANE_TAG)" $versions | tail -n 1)} || fail 'No other version has run here.'
has_images "$tag" || fail "The images of '$tag' are missing. Check out that version and run deploy/upgrade.sh."
require_credential_support "$tag"
start "$tag"
