# Shared functions of the tests in which an operator's machine manages the hosts db-N over ssh, to be sourced.

# shellcheck source=provision/tests/lib/cluster.bash
. "$(dirname "${BASH_SOURCE[0]}")/cluster.bash"
# shellcheck source=provision/tests/lib/judge.bash
. "$(dirname "${BASH_SOURCE[0]}")/judge.bash"

NETWORK=10.0.0

make_ssh_template() {
    make_template openssh-server
    echo 'PermitRootLogin no' >"$TEMPLATE/etc/ssh/sshd_config.d/test.conf"
    # The default key exchange and cipher take much more CPU time.
    printf '%s\n' 'KexAlgorithms curve25519-sha256' 'Ciphers aes128-gcm@openssh.com' >>"$TEMPLATE/etc/ssh/sshd_config.d/test.conf"
}

# adapt_tree NODE: overridden by tests that change a fresh tree before it boots.
adapt_tree() {
    :
}

# A host with the file /moved has another address.
address() {
    case $1 in
    operator) echo "$NETWORK.100" ;;
    *) echo "$NETWORK.$([ ! -e "$WORK/$1/moved" ] || echo 1)${1#db-}" ;;
    esac
}

client_url() {
    echo "https://$(address "$1"):2379"
}

# The operator's machine has the package installed, its file in the home directory, and no privileges on the hosts
# other than the key of their user admin. With KEEPS_PACKAGE=yes, a published package is used as it is.
make_operator() {
    make_tree operator
    adapt_tree operator
    HOME_DIR=$WORK/operator/root
    CLIENT_PKI=$HOME_DIR/cluster.secrets/client
    make_packages "$PROVISION" "$HOLDFAST" "$WORK/packages"
    mv "$WORK"/packages/holdfast_*.deb "$HOME_DIR"
    rm -r "$WORK/packages"
    [ "${KEEPS_PACKAGE:-}" = yes ] || recompress_package
    dpkg-deb --extract "$HOME_DIR"/holdfast_*.deb "$WORK/operator"
    mkdir -p "$HOME_DIR/.ssh"
    ssh-keygen -q -t ed25519 -N '' -f "$HOME_DIR/.ssh/id_ed25519"
    # All trees come from one template, so all hosts have this key.
    echo "$NETWORK.*,*.$DOMAIN $(cat "$WORK/operator/etc/ssh/ssh_host_ed25519_key.pub")" >"$HOME_DIR/.ssh/known_hosts"
    boot operator
    wait_until_running operator
}

# Each new host unpacks the operator's package twice, which takes seconds with the xz of a published one. Without any
# compression, each deploy would hash a much larger file. The result is cached, for the last package only.
recompress_package() {
    local package=("$HOME_DIR"/holdfast_*.deb) cache=$TOP/target/container/recompressed copy
    [ -n "${RELEASE_DIR:-}" ] || return 0
    copy=$cache/$(sha256_of "${package[0]}").deb
    mkdir -p "$cache"
    exec 9>"$cache.lock"
    flock 9
    if [ ! -e "$copy" ]; then
        rm -f "$cache"/*
        dpkg-deb --raw-extract "${package[0]}" "$WORK/unpacked"
        dpkg-deb -Zzstd -z1 --build "$WORK/unpacked" "$copy.part" >/dev/null
        mv "$copy.part" "$copy"
        rm -r "$WORK/unpacked"
    fi
    cp "$copy" "${package[0]}"
    exec 9>&-
}

# reinstall NODE...: fresh hosts.
reinstall() {
    local node
    for node; do
        discard "$node"
        make_tree "$node"
        adapt_tree "$node"
        install -D -m 0644 "$HOME_DIR/.ssh/id_ed25519.pub" "$WORK/$node/home/admin/.ssh/authorized_keys"
        # Login scripts that print something are common.
        echo 'echo "Welcome {"' >>"$WORK/$node/home/admin/.bashrc"
    done
    boot_all "$@"
}

# install_package NODE: the operator's, with dpkg.
install_package() {
    ln -f "$HOME_DIR"/holdfast_*.deb "$WORK/$1/root/holdfast.deb"
    expect 0 "" "$1" dpkg --install /root/holdfast.deb
    rm "$WORK/$1/root/holdfast.deb"
}

# start_writer_with DIR PREFIX: writes from the operator's machine, with the settings that DIR has at that moment.
start_writer_with() {
    WRITER_PREFIX=$2
    start_writer write_from_operator "$1"
}

# write_from_operator DIR KEY: starts fewer processes than `on`. The client has its own timeout.
write_from_operator() {
    nsenter --target "${LEADER[operator]}" --all env -i sh -c 'cd /root && . "$0/client.env" && exec /usr/bin/holdfast put "$1" x' "$@"
}

# operate CODE WORDS COMMAND-LINE: runs the line in the operator's home directory; its output is in $OUTPUT.
operate() {
    local status=0 began=$SECONDS
    OUTPUT=$(on operator bash -c "cd /root && $3" 2>&1) || status=$?
    [ -z "${VERBOSE:-}" ] || echo "$OUTPUT"
    [ "$status" = "$1" ] || fail "$3 ended with $status instead of $1:"$'\n'"$OUTPUT"
    [[ "$OUTPUT" == *"$2"* ]] || fail "$3 did not say '$2':"$'\n'"$OUTPUT"
    [[ "$OUTPUT" != *"PRIVATE KEY"* && "$OUTPUT" != *NT1.* ]] || fail "$3 printed a secret"
    ok "$3 ended with $1${2:+ and said '$2'} ($((SECONDS - began)) s)"
}

said() {
    [[ "$OUTPUT" == *"$1"* ]] || fail "the command did not say '$1':"$'\n'"$OUTPUT"
}

edit() {
    sed -i "$@" "$HOME_DIR/cluster.toml"
}

# add_host NODE [ADDRESS]
add_host() {
    local host=${2:-$1.$DOMAIN}
    printf '\n[[hosts]]\nname = "%s"\naddress = "%s"\nssh = "admin@%s"\n' "$1" "$host" "$host" >>"$HOME_DIR/cluster.toml"
}

delete_host() {
    edit -z "s/\n\[\[hosts\]\]\nname = \"$1\"\n[^[]*/\n/"
}

# set_quota SIZE
set_quota() {
    edit "s/^\(# \)\?quota = .*/quota = \"$1\"/"
}

cluster_name() {
    sed -n 's/^token = "\([^"]*\)".*/\1/p' "$HOME_DIR/cluster.toml"
}

# The containers have their files in memory, and share the CPUs and the clock of a busy machine.
skipped_checks() {
    local name skips=
    for name in disk.{device,ephemeral,filesystem,fsync_p99,fsync_iops,commit_p99,trend} clock.sync clock.offset net.rtt_p99 net.loss; do
        skips+="{ name = \"$name\", reason = \"container\" }, "
    done
    echo "[$skips]"
}

adapt_to_containers() {
    edit "s/^\[deploy\]/[preflight]\nskip = $(skipped_checks)\n\n[rolling]\npause = \"1s\"\n\n&/"
}

# write_file ARGUMENT...: the arguments are those of init-config.
write_file() {
    rm -rf "$HOME_DIR"/cluster.*
    operate 0 "" "provision init-config $* > cluster.toml"
    adapt_to_containers
}

# A bucket on the operator's machine. Its credentials are in s3.keys.
make_bucket() {
    install -m 0755 "$TARGET_DIR/debug/examples/s3_server" "$WORK/operator/usr/bin/s3_server"
    mkdir -p "$WORK/operator/srv/s3/backups"
    start_bucket secret
    printf '[default]\naws_access_key_id = key\naws_secret_access_key = secret\n' >"$HOME_DIR/s3.keys"
}

# start_bucket SECRET
start_bucket() {
    on operator systemd-run --quiet --collect --unit=bucket s3_server "$(address operator):9000" /srv/s3 key "$1"
}

# bucket_setting CREDENTIALS: the value of backup.remote. Tests read and damage the objects, so they are not encrypted.
bucket_setting() {
    echo "{ kind = \"s3\", endpoint = \"http://$(address operator):9000\", bucket = \"backups\", credentials = \"$1\", encrypt_to = [] }"
}

# add_bucket_to_file CREDENTIALS: the backups and the log archive go to the bucket.
add_bucket_to_file() {
    edit "s|^\[deploy\]|[backup]\nremote = $(bucket_setting "$1")\n\n&\nbackup_credentials = \"s3.keys\"|"
}
