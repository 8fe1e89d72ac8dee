# shellcheck shell=sh
# Precedes the scripts that use the record of an installed tarball. Both files have the format of dpkg's md5sums.
# The files of the last complete installation.
installed=/usr/lib/holdfast/tarball.md5sums
# The files that interrupted installations may have written since.
unfinished=/usr/lib/holdfast/tarball.unfinished

# listed_files LIST...: the paths, relative to the root directory. A list may be missing.
listed_files() {
    cat "$@" 2>/dev/null | sed -n 's|^[0-9a-f]\{32\}  usr/|usr/|p'
}

# remove_recorded_files [TREE]: keeps those that TREE has too.
remove_recorded_files() {
    for path in $(listed_files "$installed" "$unfinished"); do
        if [ -e "/$path.holdfast-new" ]; then rm "/$path.holdfast-new"; fi
        if [ $# = 0 ] || [ ! -e "$1/$path" ]; then rm -f "/$path"; fi
    done
}
