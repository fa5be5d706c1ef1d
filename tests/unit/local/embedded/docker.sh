#!/bin/sh
# Stands in for Docker with an installation, in test_upgrade_script.py. Its state is in the folder `engine`:
#
#   calls                 Each command so far.
#   database              current, outdated, interrupted or refused.
#   migration             What a migration makes of the database. It fails unless that is `current`.
#   applications          One line for each container of deploy/app.sh: IMAGE =CREDENTIAL WORKSPACES
#   variables             The environment of the container `shop`.
#   full-disk             If it exists, a dump fails.
#   without-credentials   If it exists, the database has several workspaces and no credentials.
#   pruned                If it exists, the images of the installed version are missing.
echo "$*" | head -n 1 >>engine/calls
case $* in
*'--file - config') echo 'name: runlane' ;;
'image inspect'*-old*) [ ! -e engine/pruned ] ;;
*'admin migrate --check'*)
    case $(cat engine/database) in
    outdated) echo '{"is_interrupted": false}' && exit 10 ;;
    interrupted) echo '{"is_interrupted": true}' && exit 10 ;;
    refused) echo 'error: It is from a newer version.' >&2 && exit 5 ;;
    esac
    ;;
*'admin migrate') cp engine/migration engine/database && grep -q current engine/database ;;
*pg_dump*) [ ! -e engine/full-disk ] ;;
*RUNLANE_POSTGRES_INIT_SQL*) ! grep -q 'TO runlane_worker.,' || echo 'grants are copied' >>engine/calls ;;
*psql*) if [ -e engine/without-credentials ]; then echo t; else echo f; fi ;;
'ps --all --filter label=runlane.app-of'*) [ ! -s engine/applications ] || echo shop ;;
'ps --all --quiet'*) printf '%s\n' api queue scan postgres ;;
'inspect --format {{.Id}}'*)
    printf '%s\n' 'api runlane:1 admin serve api' 'queue runlane:1 worker queue' 'scan runlane-scanner:1 worker scan' \
        'postgres postgres:18 postgres'
    ;;
'inspect --format --image'*' shop') echo --image=4f2a=shop:v1 ;;
'inspect --format {{.Config.Image}}'*) cat engine/applications ;;
'inspect --format {{range .Config.Env}}'*' shop'*) cat engine/variables ;;
'rm --force shop') : >engine/applications ;;
esac
