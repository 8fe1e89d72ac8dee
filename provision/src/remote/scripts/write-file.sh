# shellcheck shell=sh
# PATH SHA256 GROUP MODE: replaces a file with standard input. The hash detects a connection that was lost halfway.
part=$1.$$.part
trap 'rm -f "$part"' EXIT
mkdir -p "${1%/*}"
umask 077
cat >"$part"
echo "$2  $part" | sha256sum --check --quiet >&2
chgrp "$3" "$part"
chmod "$4" "$part"
sync "$part"
mv "$part" "$1"
sync "${1%/*}/"
