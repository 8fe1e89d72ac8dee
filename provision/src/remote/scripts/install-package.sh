# shellcheck shell=sh disable=SC2154 # tarball-record.sh sets the variables
# DIR: installs the staged package. The output goes to a file, because apt would die from writing to a lost connection.
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
holder=$(lslocks --raw --output COMMAND,PATH 2>/dev/null | sed -n 's| /var/lib/dpkg/lock.*||p' | head -n 1)
if [ -n "$holder" ]; then echo "Waiting for $holder to release the lock of dpkg, for up to 10 minutes" >&2; fi
if [ -n "$(dpkg --audit)" ]; then dpkg --configure --pending >"$1/log" 2>&1 || true; fi
if ! apt-get install --yes --reinstall --allow-downgrades --no-install-recommends --no-remove \
    -o DPkg::Lock::Timeout=600 "$1/holdfast.deb" >"$1/log" 2>&1; then
    cat "$1/log" >&2
    exit 1
fi

# dpkg has taken over from a tarball.
if [ -e "$installed" ] || [ -e "$unfinished" ]; then
    remove_recorded_files "$1/root"
    rm -f "$installed" "$unfinished"
fi
