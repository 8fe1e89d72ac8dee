# shellcheck shell=sh
# DIR SHA256: unpacks the package on standard input. DIR exists only if it is complete.
dir=$1 part=$1.part
rm -rf "$part"
mkdir -p "$part"
cat >"$part/holdfast.deb"
echo "$2  $part/holdfast.deb" | sha256sum --check --quiet >&2
dpkg-deb --extract "$part/holdfast.deb" "$part/root"
if [ ! -x "$part/root/usr/bin/provision" ]; then
    echo "programs in ${dir%/*} cannot be run; mount its file system without noexec" >&2
    exit 1
fi
"$part/root/usr/bin/provision" --version >/dev/null
sync -f "$part"
rm -rf "$dir"
mv "$part" "$dir"
