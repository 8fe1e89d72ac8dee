#!/usr/bin/env bash
# Installs the packages and files of an image description, enables its units, and runs its scripts. It runs as root in
# the guest that is being baked, in the unpacked archive that stage.rs describes.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
staged=$PWD
shopt -s nullglob dotglob
umask 022
export DEBIAN_FRONTEND=noninteractive

[ ! -f mirror.sh ] || sh mirror.sh

packages=(./packages/*.deb)
if [ -f packages.list ]; then
    mapfile -t -O "${#packages[@]}" packages <packages.list
fi
if [ "${#packages[@]}" -gt 0 ]; then
    echo "Installing the packages"
    # A service that ran here could create an identity, which all hosts of the image would then share.
    printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
    chmod 0755 /usr/sbin/policy-rc.d
    apt-get install --quiet --yes --no-remove -o Dpkg::Use-Pty=0 -o Dpkg::Options::=--force-confold \
        -o Dpkg::Options::=--force-unsafe-io "${packages[@]}" </dev/null
    rm /usr/sbin/policy-rc.d
fi

if [ -f files.list ]; then
    echo "Installing the files"
    number=0
    while IFS= read -r -d '' mode && IFS= read -r -d '' destination; do
        install -D --no-target-directory --mode="$mode" "files/$number" "$destination"
        number=$((number + 1))
    done <files.list
fi

# Before the scripts, so that one of them can disable a unit again.
if [ -s units.list ]; then
    echo "Enabling the units"
    mapfile -t units <units.list
    systemctl enable --no-reload -- "${units[@]}"
fi

for script in "$staged"/scripts/*/*; do
    echo "Running the script ${script##*/}"
    chmod +x "$script"
    (cd / && "$script" </dev/null) || {
        echo "error: the script ${script##*/} failed with exit code $?" >&2
        exit 1
    }
done
