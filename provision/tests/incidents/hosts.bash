# The hosts of the incidents, to be sourced: their creation, snapshots and reset.
#
# The cluster is deployed to db-1, db-2 and db-3, with addresses instead of DNS names, because a changed address is one
# of the faults. The single host is bootstrapped, and is called db-3, so that one row fits both. Both have mutual TLS,
# authentication, a bucket, a log archive, and a small file system for the data.

# shellcheck source=provision/tests/lib/operator.bash
. "$(dirname "${BASH_SOURCE[0]}")/../lib/operator.bash"

CLUSTER_NAME=incidents
DATA=/var/lib/holdfast
# Small, so that rows fill them quickly.
DISK_SIZE=1g
QUOTA=32MiB
NODES=()
# The setting `clients`.
CLIENTS=
# The setting `backup.archive`.
ARCHIVE='{ interval = "2s" }'

# Restarts the script in its own namespaces, and creates the network, the operator's machine and the bucket.
make_lab() {
    require ip iproute2 dnsmasq dnsmasq-base ssh-keygen openssh-client nft nftables openssl openssl curl curl
    make_tar
    [ -n "${WORK_IN_MEMORY:-}" ] || WORK_IN_MEMORY=yes exec unshare --net --mount --propagation private "$0"
    make_work_dir
    make_ssh_template
    make_network db-{1..4}
    make_operator
    make_bucket
}

adapt_tree() {
    [ "$1" = operator ] || mount_data_disk "$1"
}

mount_data_disk() {
    mkdir -p "$WORK/$1$DATA"
    mount -t tmpfs -o "size=$DISK_SIZE,mode=0700" tmpfs "$WORK/$1$DATA"
}

# destroy NODE...
destroy() {
    local node
    power_cut "$@"
    for node; do
        ! mountpoint --quiet "$WORK/$node$DATA" || umount --lazy "$WORK/$node$DATA"
        discard "$node"
    done
}

# make_hosts single|cluster
make_hosts() {
    KIND=$1
    destroy db-{1..4}
    rm -rf "$WORK"/operator/srv/s3/backups/*
    restart_bucket secret
    if [ "$KIND" = single ]; then
        NODES=(db-3) WHOLE_VIEW=db-3 CLIENT_PKI=$WORK/db-3/etc/holdfast/pki
        bootstrap_single_host
    else
        NODES=(db-1 db-2 db-3) WHOLE_VIEW=operator CLIENT_PKI=$HOME_DIR/cluster.secrets/client
        deploy_cluster
    fi
    wait_until_healthy
    : >"$WORK/acknowledged"
    echo "figure: the hosts ($KIND) were ready after $SECONDS s"
}

common_settings() {
    cat <<SETTINGS
profile = "dev"
cluster.token = "$CLUSTER_NAME"
storage.quota = "$QUOTA"
storage.budgets = { "/budgeted/" = "1MiB" }
backup.archive = $ARCHIVE
$([ "${BUCKET:-yes}" = no ] || echo "backup.remote = $(bucket_setting credential:s3)")
defrag.settle = "1s"
rolling.pause = "1s"
preflight.skip = $(skipped_checks)
$CLIENTS
SETTINGS
}

single_host_settings() {
    common_settings
    cat <<SETTINGS
listen = { client = ["https://0.0.0.0:2379"], peer = ["https://127.0.0.1:2380"] }
tls.names = ["$(address db-3)"]
SETTINGS
}

install_single_host() {
    reinstall db-3
    install_package db-3
    install -D -m 0600 "$HOME_DIR/s3.keys" "$WORK/db-3/etc/credstore/s3"
    [ ! -e "$HOME_DIR/backup.key" ] || install -m 0600 "$HOME_DIR/backup.key" "$WORK/db-3/etc/credstore/backup-key"
    single_host_settings >"$WORK/db-3/etc/holdfast/provision.toml"
}

bootstrap_single_host() {
    install_single_host
    expect 0 "" db-3 provision bootstrap
    expect 0 "" db-3 systemctl start holdfast-backup
}

deploy_cluster() {
    local node
    reinstall "${NODES[@]}"
    {
        common_settings
        printf '[deploy]\npackages = ["%s"]\n' "$(basename "$HOME_DIR"/holdfast_*.deb)"
        [ "${BUCKET:-yes}" = no ] || echo 'backup_credentials = "s3.keys"'
        [ "${BUCKET:-yes}" = no ] || [ ! -e "$HOME_DIR/backup.key" ] || echo 'backup_identity = "backup.key"'
        for node in "${NODES[@]}"; do
            printf '[[hosts]]\nname = "%s"\naddress = "%s"\nssh = "admin@%s"\n' "$node" "$(address "$node")" "$(address "$node")"
        done
    } >"$HOME_DIR/cluster.toml"
    operate 0 "" "provision deploy cluster.toml"
}

# restart_bucket SECRET
restart_bucket() {
    on operator systemctl stop bucket
    start_bucket "$1"
}

# A subshell may have booted containers, which the main shell must know.
save_containers() {
    declare -p NSPAWN LEADER | sed 's/^declare -A/declare -gA/' >"$WORK/containers"
}

load_containers() {
    [ -e "$WORK/containers" ] || return 0
    # shellcheck source=/dev/null
    . "$WORK/containers"
    rm "$WORK/containers"
}

# ---- Snapshots

# copy_tree FROM TO
copy_tree() {
    mkdir -p "$2"
    cp --archive --link "$1/usr" "$2"
    find "$1" -mindepth 1 -maxdepth 1 -not -name usr -exec cp --archive --target-directory "$2" {} +
}

# signal_hosts SIGNAL NODE...: sends it to all their processes but PID 1.
signal_hosts() {
    local node pids
    for node in "${@:2}"; do
        mapfile -t pids < <(descendants "$(current_leader "$node")")
        kill -s "$1" "${pids[@]}" 2>/dev/null || true
    done
}

# copy_hosts NAME NODE...
copy_hosts() {
    local node
    rm -rf "$WORK/snapshots/$1"
    for node in "${@:2}"; do
        copy_tree "$WORK/$node" "$WORK/snapshots/$1/$node"
    done
}

# snapshot NAME NODE...: pauses and copies the hosts, as a hypervisor does.
snapshot() {
    signal_hosts STOP "${@:2}"
    copy_hosts "$@"
    signal_hosts CONT "${@:2}"
}

# revert NAME NODE...: the hosts go back to the snapshot, and stay off.
revert() {
    local node
    destroy "${@:2}"
    for node in "${@:2}"; do
        mount_data_disk "$node"
        copy_tree "$WORK/snapshots/$1/$node" "$WORK/$node"
    done
}

# The bucket is copied in the same pause, or its archive would be ahead of the hosts.
save_hosts() {
    signal_hosts STOP "${NODES[@]}"
    copy_hosts healthy "${NODES[@]}"
    cp --archive "$WORK/operator/srv/s3" "$WORK/snapshots/healthy"
    signal_hosts CONT "${NODES[@]}"
    cp --archive "$HOME_DIR" "$WORK/snapshots/healthy/home"
}

revert_hosts() {
    destroy db-4
    revert healthy "${NODES[@]}"
    rm -r "$HOME_DIR" "$WORK/operator/srv/s3"
    cp --archive "$WORK/snapshots/healthy/home" "$HOME_DIR"
    cp --archive "$WORK/snapshots/healthy/s3" "$WORK/operator/srv"
    restart_bucket secret
    : >"$WORK/acknowledged"
    power_on "${NODES[@]}"
}

reset_hosts() {
    revert_hosts
    wait_until_healthy
}
