# shellcheck shell=sh
# DIRECTORY: prints the path and the content of each configuration file in it, each followed by a NUL byte.
for file in "$1"/*.toml "$1"/.*.toml; do
    [ -e "$file" ] || continue
    printf '%s\0' "$file"
    cat "$file"
    printf '\0'
done
