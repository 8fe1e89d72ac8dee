# shellcheck shell=sh disable=SC2154 # tarball-record.sh sets the variables
# Prints the facts that are needed before provision can run. Needs no privileges.
echo "uid=$(id -u)"
if [ "$(id -u)" != 0 ]; then echo "sudo=$(sudo -n sh -c 'echo ok' 2>&1 | tail -n 1)"; fi
echo "boot=$(cat /proc/sys/kernel/random/boot_id) $(uname -n)"
if [ -d /run/systemd/system ]; then echo systemd=yes; fi
if [ -e /usr/bin/apt-get ] && [ -e /usr/bin/dpkg ]; then echo apt=yes; fi
echo "architecture=$(dpkg --print-architecture 2>/dev/null || uname -m)"
package=$(dpkg-query --show --showformat='${db:Status-Status}' holdfast 2>/dev/null || true)
echo "package=$package"
echo "selection=$(dpkg-query --show --showformat='${db:Status-Want}' holdfast 2>/dev/null)"
if [ -e "$unfinished" ]; then echo tarball=unfinished; elif [ -e "$installed" ]; then echo tarball=installed; fi
echo "usr=$(findmnt --noheadings --output OPTIONS --target /usr/bin 2>/dev/null | tail -n 1 | cut -d , -f 1)"
for name in gzip tar; do
    command -v "$name" >/dev/null || echo "missing=$name"
done
echo "version=$(timeout 10 /usr/bin/provision --version 2>/dev/null)"
for name in holdfast provision; do
    [ -e "/usr/bin/$name" ] || continue
    echo "$name=$(md5sum <"/usr/bin/$name" | cut -c -32)"
    # The search reads the file lists of all packages.
    [ "$package" != installed ] || continue
    if owner=$(dpkg-query --search "/usr/bin/$name") || owner=$(rpm --query --file "/usr/bin/$name"); then
        echo "owner=${owner%%:*}"
    fi
done 2>/dev/null
