# shellcheck shell=sh disable=SC2154 # tarball-record.sh sets the variables
# DIR: installs the staged tarball, in the way of dpkg. After an interruption at any point, each file is complete, and
# the record makes the next run install again. The output goes to a file, because the connection may be lost.
dir=$1 files=
finish() {
    if [ "$1" != 0 ]; then
        for path in $files; do rm -f "$path.holdfast-new" || true; done
        cat "$dir/log" >&3
    fi
}
exec 3>&2 >"$dir/log" 2>&1
trap 'finish $?' EXIT

# In this order, provision is the last file that appears on a new host.
(cd "$dir/root" && find usr -type f ! -path usr/bin/provision -exec md5sum {} + && md5sum usr/bin/provision) >"$dir/md5sums"
files=$(listed_files "$dir/md5sums")
mkdir -p "${installed%/*}"
{ cat "$unfinished" 2>/dev/null || true; cat "$dir/md5sums"; } >"$installed.part"
sync "$installed.part"
mv "$installed.part" "$unfinished"
sync "${unfinished%/*}"

# All files are copied before the first one is replaced, so that a full disk leaves the installed version intact. Unlike a
# moved file, a copy gets the SELinux label of its new directory.
for path in $files; do
    case $path in usr/bin/* | */uninstall) mode=0755 ;; *) mode=0644 ;; esac
    install -D -m "$mode" "$dir/root/$path" "$path.holdfast-new"
done
cp "$dir/md5sums" "$installed.part"
sync -f /usr/bin

# A rename leaves a running binary alone. The policy may have a label for the final name.
for path in $files; do mv -fT "$path.holdfast-new" "$path"; done
if command -v restorecon; then echo "$files" | sed 's|^|/|' | xargs restorecon; fi
remove_recorded_files "$dir/root"
sync -f /usr/bin
mv "$installed.part" "$installed"

sh "$dir/postinst" configure
sync -f /etc /usr/bin
rm "$unfinished"
