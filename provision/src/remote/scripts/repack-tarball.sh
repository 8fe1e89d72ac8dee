# shellcheck shell=sh disable=SC2154 # tarball-record.sh sets the variables
# ARCHITECTURE: prints a tarball with the files that deploy has installed from one.
grep ' usr/bin/' "$installed" | md5sum --check --quiet >&2
version=$(/usr/bin/provision --version)
listed_files "$installed" | tar --create --format=gnu --use-compress-program='gzip -1' --hard-dereference \
    --ignore-failed-read --transform="s,^usr,holdfast-${version##* }-linux-$1," --files-from -
