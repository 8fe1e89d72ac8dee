# shellcheck shell=sh
# Prints the facts that are needed before provision can run. Needs no privileges.
echo "uid=$(id -u)"
if [ "$(id -u)" != 0 ]; then echo "sudo=$(sudo -n sh -c 'echo ok' 2>&1 | tail -n 1)"; fi
echo "boot=$(cat /proc/sys/kernel/random/boot_id) $(uname -n)"
if [ -d /run/systemd/system ]; then echo systemd=yes; fi
echo "architecture=$(dpkg --print-architecture 2>/dev/null)"
echo "package=$(dpkg-query --show --showformat='${db:Status-Status}' holdfast 2>/dev/null)"
echo "selection=$(dpkg-query --show --showformat='${db:Status-Want}' holdfast 2>/dev/null)"
for name in holdfast provision; do
    echo "$name=$(md5sum 2>/dev/null <"/usr/bin/$name" | cut -c -32)"
done 2>/dev/null
