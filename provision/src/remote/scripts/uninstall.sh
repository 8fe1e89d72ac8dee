# shellcheck shell=sh disable=SC2154 # tarball-record.sh sets the variables
# Removes the tarball that provision deploy has installed, with the same steps as a purge of the Debian package.
if [ $# != 0 ] || [ "$(id -u)" != 0 ]; then
    echo "usage: $0, as root. It stops this host's member, and removes Holdfast. Data, backups and keys stay." >&2
    exit 3
fi
if dpkg-query --search /usr/bin/holdfast >/dev/null 2>&1; then
    echo "dpkg has installed Holdfast since; run: apt purge holdfast" >&2
    exit 8
fi

# This script is among the recorded files, so they go last.
prerm remove
postrm purge
remove_recorded_files
rm -f "$installed" "$installed.part" "$unfinished"
find /usr/share/holdfast /usr/share/doc/holdfast /usr/lib/holdfast -type d -empty -delete 2>/dev/null || true
systemctl daemon-reload
