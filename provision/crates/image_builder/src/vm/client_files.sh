#!/bin/bash
# Runs in a guest. Waits until its server is ready, and prints what a client needs: names and contents, each ending with
# a NUL. It prints the reason instead if the first boot fails (exit code 10), or the server (11).
#
# Each process costs an emulated guest time that its first boot needs, so this uses builtins where it can.
set -u
shopt -s nullglob
done_file=$1 message_file=$2 clients_dir=$3 applied_file=$4 host_env=$5

# fail_with_log UNIT CODE
fail_with_log() {
    journalctl --no-pager --quiet --boot --output cat --lines 10 --unit "$1"
    exit "$2"
}

# Nothing is ever written to this pipe, so reading it is a pause.
exec 3<> <(:)
round=0
until [ -e "$done_file" ]; do
    if [ -s "$message_file" ]; then
        cat "$message_file"
        exit 10
    fi
    # A first boot that crashes leaves no message.
    if ((++round % 100 == 0)) && [ "$(systemctl show --value --property Result provision-first-boot)" != success ]; then
        fail_with_log provision-first-boot 10
    fi
    read -r -t 0.3 -u 3
done

# At a later boot, SSH may be ready before the server.
systemctl start holdfast 2>/dev/null || fail_with_log holdfast 11

print_file() {
    local text
    [ -f "$2" ] || return 0
    IFS= read -r -d '' text <"$2"
    printf '%s\0%s\0' "$1" "$text"
}

# shellcheck source=/dev/null
. "$host_env"
printf 'endpoint\0%s\0' "$ETCDCTL_ENDPOINTS"
print_file settings "$applied_file"
print_file root/ca.crt "${ETCDCTL_CACERT-}"
print_file root/client.crt "${ETCDCTL_CERT-}"
print_file root/client.key "${ETCDCTL_KEY-}"
for file in "$clients_dir"/*/* "$clients_dir"/*/*/*; do
    print_file "clients/${file#"$clients_dir"/}" "$file"
done
