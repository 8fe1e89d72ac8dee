#!/bin/sh
# Makes the guest use the mirror of its image.toml; mirror.rs fills in the URLs. The suite is read in the guest, because
# a template may start from another release than the description names.
set -eu
umask 022
suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
mkdir -p /etc/apt/sources.list.d /etc/cloud/cloud.cfg.d

cat >/etc/apt/sources.list.d/debian.sources <<END
Types: deb
URIs: @MAIN@
Suites: ${suite:?} $suite-updates
Components: main
Signed-By: /usr/share/keyrings/debian-archive-keyring.gpg

Types: deb
URIs: @SECURITY@
Suites: $suite-security
Components: main
Signed-By: /usr/share/keyrings/debian-archive-keyring.gpg
END

# cloud-init may otherwise replace that file at the first boot.
echo 'apt: {preserve_sources_list: true}' >/etc/cloud/cloud.cfg.d/90-holdfast-mirror.cfg
