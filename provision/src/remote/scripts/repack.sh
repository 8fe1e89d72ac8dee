# shellcheck shell=sh
# Prints a package with the files that dpkg has installed for holdfast.
dir=$(mktemp -d /var/tmp/holdfast-repack.XXXXXX)
trap 'rm -rf "$dir"' EXIT
mkdir -p "$dir/root/DEBIAN"
dpkg-query --control-show holdfast md5sums | grep ' usr/bin/' | md5sum --check --quiet >&2
# A minimal system may have left out the documentation.
dpkg-query --listfiles holdfast | sed -n 's|^/||p' |
    tar --create --no-recursion --ignore-failed-read --files-from - 2>/dev/null | tar --extract --directory "$dir/root"
dpkg-query --status holdfast | sed '/^Status:/d; /^Config-Version:/d; /^Conffiles:/d; /^ \/etc\//d' >"$dir/root/DEBIAN/control"
for name in $(dpkg-query --control-list holdfast); do
    cp -p "$(dpkg-query --control-path holdfast "$name")" "$dir/root/DEBIAN/$name"
done
dpkg-query --show --showformat='${Conffiles}\n' holdfast | while read -r path _; do
    if [ -f "$path" ]; then echo "$path"; fi
done >"$dir/root/DEBIAN/conffiles"
dpkg-deb --root-owner-group -Znone --build "$dir/root" "$dir/holdfast.deb" >/dev/null
cat "$dir/holdfast.deb"
