# shellcheck shell=sh
# DIR SHA256 deb|tar.gz: unpacks the package on standard input. DIR exists only if it is complete.
dir=$1 part=$1.part
rm -rf "$part"
mkdir -p "$part"
file=$part/holdfast.$3
cat >"$file"
echo "$2  $file" | sha256sum --check --quiet >&2
if [ "$3" = deb ]; then
    dpkg-deb --extract "$file" "$part/root"
else
    mkdir -p "$part/root/usr"
    tar --extract --gzip --file "$file" --directory "$part/root/usr" --strip-components=1 --no-same-owner --no-same-permissions --touch
fi
if [ ! -x "$part/root/usr/bin/provision" ]; then
    echo "programs in ${dir%/*} cannot be run; mount its file system without noexec" >&2
    exit 1
fi
"$part/root/usr/bin/provision" --version >/dev/null
sync -f "$part"
rm -rf "$dir"
mv "$part" "$dir"
