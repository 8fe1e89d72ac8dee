# shellcheck shell=sh
# SECONDS: holds the lock of a whole run, until the operator's machine closes the session or is silent for five minutes.
mkdir -p /run/provision
exec 8>/run/provision/run.lock
if ! flock -n 8; then
    echo "Waiting for another run on this cluster to finish"
    flock -w "$1" 8
fi
echo held
while [ -n "$(timeout 300 head -c 1)" ]; do :; done
