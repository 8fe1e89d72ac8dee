# shellcheck shell=sh
# start URL SECONDS|stop: runs the stopped member with URL as its only client listener, so that no client finds it.
# The unit is a copy of holdfast.service, which stays as it is.
unit=holdfast-fenced.service
watcher=holdfast-fenced-run.service
file=/run/systemd/system/$unit
variables=/run/provision/fenced.env

for name in $unit $watcher; do
    if [ "$(systemctl show --property=ActiveState --value "$name")" != inactive ]; then systemctl stop "$name"; fi
done
rm -f $file $variables
[ "$1" = start ] || exit 0

echo "ETCD_LISTEN_CLIENT_URLS=\"$2\"" >$variables
original=$(systemctl cat holdfast.service)
cat >$file <<UNIT
$(printf '%s\n' "$original" | sed -En '/^\[Service\]/,/^\[(Unit|Install)\]/p')

[Unit]
Description=Holdfast without clients, for the last backup
$(printf '%s\n' "$original" | sed -n '/^RequiresMountsFor=/p')
Conflicts=holdfast.service
BindsTo=$watcher
After=holdfast.service $watcher
CollectMode=inactive-or-failed

[Service]
EnvironmentFile=$variables
Environment=HOLDFAST_KEEP_LEASES=1
UnsetEnvironment=ETCD_LISTEN_CLIENT_HTTP_URLS
Restart=no
TimeoutStartSec=$3
UNIT
systemctl daemon-reload

# The watcher gets the lock when the operator's run ends, so the member does not outlive an interrupted run.
systemd-run --quiet --collect --unit=$watcher flock /run/provision/run.lock true
systemctl start $unit
