#!/bin/sh
# Turns Debian's image of a cloud into Holdfast's. It runs as root in the guest, after the uploads to $STAGING.
set -eu
umask 022
export DEBIAN_FRONTEND=noninteractive

apt_get() {
    apt-get --quiet --yes --no-install-recommends -o DPkg::Lock::Timeout=600 "$@"
}

cd "$STAGING"
tar --extract --no-same-owner --touch --file description.tar

# Debian's images update themselves, which would restart services on all members at the same time.
systemctl mask --now apt-daily.timer apt-daily-upgrade.timer
[ ! -f mirror.sh ] || sh mirror.sh
apt_get update
apt_get purge unattended-upgrades
apt_get install less nano prometheus-node-exporter

install --mode=0755 holdfast provision /usr/bin/
install -D --mode=0640 provision.toml /etc/holdfast/provision.toml
mkdir -p /usr/lib/holdfast/provision.d
printf '[node]\nuse_local_disk = %s\n[preflight]\naccept_network_storage = %s\n' "$USE_LOCAL_DISK" "$ACCEPT_NETWORK_STORAGE" \
    >/usr/lib/holdfast/provision.d/10-cloud.toml

bash ./install.sh
cd /
provision image install /etc/holdfast/provision.toml --name "$NAME" --yes
