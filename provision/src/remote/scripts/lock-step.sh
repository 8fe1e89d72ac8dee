# shellcheck shell=sh
# SECONDS ...: precedes each script of a run that changes hosts. A command of an interrupted run keeps this lock until it
# ends, so the next run sees its complete effect.
mkdir -p /run/provision
exec 9>/run/provision/deploy.lock
if ! flock -n 9; then
    echo "Waiting for a command of another run of provision deploy" >&2
    if ! flock -w "$1" 9; then
        echo "another run of provision deploy is still working here; try again later, or with a longer --wait" >&2
        exit 5
    fi
fi
shift
