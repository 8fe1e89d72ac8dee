# The hosts of the incidents, to be sourced: their creation, snapshots and reset, the writer, and `status`.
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
# A recovery of three hosts is the longest advised command.
ADVICE_SECONDS=${ADVICE_SECONDS:-300}
NODES=()
WRITER=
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
    trap remove_lab EXIT
    make_operator
    make_bucket
}

remove_lab() {
    stop_writer
    kill "$NAME_SERVER" || true
    clean_up
}

adapt_tree() {
    [ "$1" = operator ] || mount_data_disk "$1"
}

mount_data_disk() {
    mkdir -p "$WORK/$1$DATA"
    mount -t tmpfs -o "size=$DISK_SIZE,mode=0700" tmpfs "$WORK/$1$DATA"
}

# power_cut NODE...
power_cut() {
    local node
    for node; do
        [ -z "${NSPAWN[$node]:-}" ] || kill_container "$node"
    done
}

# power_on NODE...: waits only for sshd, because the boot may wait for a quorum, or end with a failed unit.
power_on() {
    local node
    for node; do
        boot_without_quorum "$node"
    done
    for node; do
        wait_for_state active "$node" ssh
    done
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
    ln "$HOME_DIR"/holdfast_*.deb "$WORK/db-3/root/holdfast.deb"
    expect 0 "" db-3 dpkg --install /root/holdfast.deb
    rm "$WORK/db-3/root/holdfast.deb"
    install -D -m 0600 "$HOME_DIR/s3.keys" "$WORK/db-3/etc/credstore/s3"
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

# ---- The writer

# client NODE ARGUMENT...: runs holdfast outside the hosts, against that member.
client() {
    STATE_SECONDS=${REQUEST_SECONDS:-30} as_client "https://$(address "$1"):2379" "$HOLDFAST" "${@:2}"
}

# Writes through each member in turn, so that both sides of a split get writes.
start_writer() {
    rm -f "$WORK"/writer.*
    touch "$WORK/writer.runs"
    (
        for ((number = 0; ; number++)); do
            [ -e "$WORK/writer.runs" ] || break
            key=/load/$EPOCHSECONDS-$number
            if [ -e "$WORK/writer.pause" ]; then
                touch "$WORK/writer.paused"
            elif REQUEST_SECONDS=2 client "${NODES[number % ${#NODES[@]}]}" put "$key" x >"$WORK/writer.log" 2>&1; then
                echo "$key" >>"$WORK/acknowledged"
            fi
            sleep 0.5
        done
    ) &
    WRITER=$!
}

stop_writer() {
    rm -f "$WORK/writer.runs"
    [ -z "$WRITER" ] || wait "$WRITER" || true
    WRITER=
}

pause_writer() {
    touch "$WORK/writer.pause"
    wait_until test -e "$WORK/writer.paused"
}

resume_writer() {
    rm "$WORK"/writer.pause{,d}
}

# wait_until COMMAND...
wait_until() {
    local deadline=$((SECONDS + STATE_SECONDS))
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || fail "this never held: $*"
        sleep 0.2
    done
}

has_acknowledged() {
    [ "$(wc -l <"$WORK/acknowledged")" -ge "$1" ]
}

# wait_for_writes [COUNT]
wait_for_writes() {
    wait_until has_acknowledged $(($(wc -l <"$WORK/acknowledged") + ${1:-2}))
}

# Every member must have all writes that were acknowledged since the last reset.
verify_writes() {
    local node expected keys lost
    expected=$(sort "$WORK/acknowledged")
    for node in "${NODES[@]}"; do
        keys=$(client "$node" get --prefix --keys-only /load/ | sort) || fail "$node serves no client"
        lost=$(comm -23 <(echo "$expected") <(echo "$keys"))
        [ -z "$lost" ] || fail "$node lacks $(wc -l <<<"$lost") of $(wc -l <<<"$expected") acknowledged writes," \
            "first ${lost%%$'\n'*}"
    done
    ok "every member has the $(wc -l <<<"$expected") acknowledged writes"
}

# ---- Status

# read_status VIEW: runs `status` on that host, or with --cluster on the operator's machine.
# shellcheck disable=SC2034 # EXIT_CODE is for the callers.
read_status() {
    local command=(provision status)
    [ "$1" != operator ] || command=(env --chdir=/root provision status --cluster cluster.toml)
    VIEW=$1 EXIT_CODE=0
    OUTPUT=$(on "$VIEW" "${command[@]}" 2>"$WORK/status.stderr") || EXIT_CODE=$?
    HEADLINE=$(sed '/^\.\.\. /d' <<<"$OUTPUT" | sed -n 1p)
    ADVICE=$(sed '/^\.\.\. /d' <<<"$OUTPUT" | sed -n '2{/^Next/p}')
    OUTPUT+=$'\n'$(<"$WORK/status.stderr")
}

print_status() {
    echo "$VIEW> $HEADLINE"
    [ -z "$ADVICE" ] || echo "$VIEW> $ADVICE"
}

# matches TEXT PATTERNS: the table describes their form.
matches() {
    local pattern
    while read -r pattern; do
        if [[ $pattern == '!'* ]]; then
            ! grep -qiE -- "${pattern#!}" <<<"$1" || return 1
        else
            grep -qiE -- "$pattern" <<<"$1" || return 1
        fi
    done <<<"${2// & /$'\n'}"
}

headline_matches() {
    matches "$HEADLINE" "$1"
}

# wait_for_status VIEW SECONDS CONDITION...
wait_for_status() {
    local deadline=$((SECONDS + $2))
    read_status "$1"
    until "${@:3}" || [ "$SECONDS" -ge "$deadline" ]; do
        sleep 2
        read_status "$1"
    done
    print_status
    "${@:3}"
}

# wait_for_headline VIEW PATTERNS SECONDS
wait_for_headline() {
    wait_for_status "$1" "$3" headline_matches "$2"
}

wait_until_healthy() {
    wait_for_headline "$WHOLE_VIEW" ^Healthy: "$STATE_SECONDS" || fail "the hosts are not healthy:"$'\n'"$OUTPUT"
}

# ---- Advice

# Runs COMMAND on all hosts in RUN_ON at once, because a start waits for a quorum. It gets a terminal, and the consent to
# one question. The output and the exit code are in $WORK/NODE.advised.
# shellcheck disable=SC2153 # The caller sets COMMAND.
run_on_terminal() {
    local node pids=() answer=$CLUSTER_NAME COMMAND_SECONDS=$ADVICE_SECONDS
    [[ $COMMAND != "provision replace"* ]] || answer=y
    for node in "${RUN_ON[@]}"; do
        [ -n "${LEADER[$node]:-}" ] || fail "the advice is for $node, which is down"
        on "$node" sh -c 'cd /root && set -a && { [ ! -e /etc/sudo.env ] || . /etc/sudo.env; }
            echo "$0" | NO_COLOR=1 SYSTEMD_PAGER=cat script --quiet --return --command "$1" /dev/null
            echo "exit code $?"; cat stderr' "$answer" "{ $COMMAND; } 2>stderr" >"$WORK/$node.advised" 2>&1 &
        pids+=($!)
    done
    wait "${pids[@]}" || true

    for node in "${RUN_ON[@]}"; do
        echo "$node\$ $COMMAND"
        sed 's/\r$//; s/^/    /' "$WORK/$node.advised"
    done
}
