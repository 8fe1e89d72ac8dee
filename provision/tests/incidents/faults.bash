# shellcheck shell=bash
# The functions that the table calls: faults, the actions of a person, and further checks.

DROP_IN=/etc/systemd/system/holdfast.service.d/tuning.conf
LAYER=/etc/holdfast/provision.d/site.toml
PKI=/etc/holdfast/pki

# ---- The server

# stop_server NODE...
stop_server() {
    local node
    for node; do
        on "$node" systemctl stop holdfast
    done
}

# restart_server NODE: does not wait for the start, which the fault may prevent.
restart_server() {
    stop_server "$1"
    on "$1" systemctl start --no-block holdfast
}

# signal_server NODE SIGNAL
signal_server() {
    on "$1" systemctl kill --kill-who=main --signal="$2" holdfast
}

server_pid() {
    on "$1" systemctl show --property=MainPID --value holdfast
}

# remember_servers NODE...
remember_servers() {
    local node
    declare -gA SERVER_PIDS=()
    for node; do
        SERVER_PIDS[$node]=$(server_pid "$node")
    done
}

servers_were_not_restarted() {
    local node
    for node in "${!SERVER_PIDS[@]}"; do
        [ "$(server_pid "$node")" = "${SERVER_PIDS[$node]}" ] || fail "the healthy member $node was restarted"
    done
}

take_client_port() {
    stop_server "$1"
    on "$1" systemd-run --quiet --collect --unit=squatter systemd-socket-activate --accept --listen=0.0.0.0:2379 /bin/true
    wait_for "00000000:094B 00000000:0000 0A" "$1" cat /proc/net/tcp
    restart_server "$1"
}

start_another_store() {
    stop_server "$1"
    on "$1" systemd-run --quiet --collect --unit=squatter --service-type=notify holdfast --data-dir /root/another-store
    restart_server "$1"
}

# The job must run while the server is starting, or monitoring would miss the finding.
metrics_job_is_not_blocked() {
    expect 0 "" "$1" timeout "$HEADLINE_SECONDS" systemctl start holdfast-metrics
}

# ---- Settings

add_bad_drop_in() {
    write_lines "$1" "$DROP_IN" '[Service]' 'Environment=ETCD_MAX_WALS=many'
    on "$1" systemctl daemon-reload
    restart_server "$1"
}

# mask_unit NODE UNIT: systemctl refuses to mask a unit whose file is in /etc.
mask_unit() {
    on "$1" ln -sf /dev/null "/etc/systemd/system/$2"
    on "$1" systemctl daemon-reload
}

enable_rival() {
    write_lines "$1" /etc/systemd/system/rival.service '[Service]' \
        'ExecStart=systemd-socket-activate --accept --listen=0.0.0.0:2379 /bin/true' '[Install]' WantedBy=multi-user.target
    on "$1" systemctl enable --now rival
}

# shellcheck disable=SC2153 # wait_for_headline sets OUTPUT.
limit_all_services() {
    write_lines "$1" /etc/systemd/system/service.d/baseline.conf '[Service]' LimitAS=4G
    on "$1" systemctl daemon-reload
}

# shellcheck disable=SC2153 # lib/judge.bash sets OUTPUT.
change_the_unit_harmlessly() {
    on "$1" systemctl set-property --runtime holdfast CPUWeight=200
    write_lines "$1" "$DROP_IN" '[Service]' Environment=PASSWORD=hunter2
    on "$1" systemctl daemon-reload
    wait_for_headline "$1" '^Healthy' "$HEADLINE_SECONDS" || fail "a harmless change is in doubt: $OUTPUT"
}

remove_drop_in() {
    on "$1" rm "$DROP_IN"
    [[ $ACTION != *daemon-reload* ]] || on "$1" systemctl daemon-reload
}

# set_in_layer NODE KEY VALUE
set_in_layer() {
    write_lines "$1" "$LAYER" "$2 = \"$3\""
}

remove_layer() {
    on "$1" rm "$LAYER"
}

# reload_quota NODE SIZE
reload_quota() {
    on "$1" sh -c "sed -i s/$QUOTA/$2/ /etc/holdfast/provision.toml && systemctl reload holdfast"
}

edit_file_without_deploying() {
    edit '1a storage.compaction = { mode = "revision", revisions = 1234 }'
    remember_servers db-1 db-2
}

edit_is_not_deployed() {
    ! grep '=.\?1234\>' "$WORK"/db-?/etc/holdfast/holdfast.env || fail "the advice has deployed the edit"
    servers_were_not_restarted
}

change_settings_without_deploying() {
    edit_file_without_deploying
    set_in_layer db-2 storage.quotta 1GiB
    on_all sh -c 'echo ETCD_MAX_WALS=7 >>/etc/holdfast/holdfast.env'
}

# Requires that only db-3 is down. If it was reinstalled, it must get the deployed quota.
recovery_keeps_settings() {
    find "$WORK"/db-?/etc -path '*/etc/holdfast/*' \( -name '*.toml' -o -name holdfast.env \) -exec sha256sum {} + >"$WORK/settings"
    VERBOSE=yes COMMAND_SECONDS=$ADVICE_SECONDS operate 0 "the file differs in" "provision recover --cluster cluster.toml"
    sha256sum --check --quiet "$WORK/settings" || fail "recover has changed settings"
    edit_is_not_deployed
    expect 0 "\"dbSizeQuota\":$((${QUOTA%MiB} << 20))" db-3 holdfast status -w json
}

# ---- Disks and data

# fill_disk NODE FREE-MIB
fill_disk() {
    local free
    free=$(df --output=avail --block-size=1M "$WORK/$1$DATA" | tail -n 1)
    fallocate --length $((free - $2 - 2))M "$WORK/$1$DATA/filler"
    [ "$2" != 0 ] || cat /dev/zero >>"$WORK/$1$DATA/filler" 2>/dev/null || true
}

free_disk() {
    rm "$WORK/$1$DATA/filler"
}

# put_bytes NODE KEY COUNT
put_bytes() {
    head -c "$3" /dev/zero | tr '\0' x | client "$1" put "$2" >"$WORK/put.log" 2>&1
}

# The server's files have room for some more writes.
write_until_server_fails() {
    local number pid
    pid=$(server_pid "$1")
    for number in {1..20}; do
        REQUEST_SECONDS=5 put_bytes "$1" "/bulk/$number" 1000000 || true
        [ "$(server_pid "$1")" = "$pid" ] || return 0
        sleep 0.5
    done
    fail "the server on $1 has survived the full disk"
}

# remount_disk NODE ro|rw
remount_disk() {
    mount -o "remount,$2" "$WORK/$1$DATA"
}

# Returns when the server has exited. Until it notices the loss, it acknowledges writes into the deleted files.
delete_data_of_running_server() {
    local pid
    pid=$(server_pid "$1")
    on "$1" rm -r "$DATA/member"
    wait_until on "$1" test ! -e "/proc/$pid"
}

delete_all_data() {
    stop_server "${NODES[@]}"
    on_all rm -r "$DATA/member"
}

erase_meta_pages() {
    on "$1" dd if=/dev/zero of="$DATA/member/snap/db" bs=4096 count=2 conv=notrunc status=none
}

does_not_restart() {
    wait_for_state failed "$1" holdfast
    expect 0 ExecMainStatus=3 "$1" systemctl show --property=ExecMainStatus holdfast
    expect 0 NRestarts=0 "$1" systemctl show --property=NRestarts holdfast
}

# Sends the request of etcd's corruption check. The gateway accepts no certificate as a login.
raise_corrupt_alarm() {
    local id
    id=$(client db-1 member list | sed -n "s/^\([0-9a-f]*\), started, $1,.*/\1/p")
    client db-1 auth disable
    curl --silent --show-error --fail --output /dev/null \
        --cacert "$CLIENT_PKI/ca.crt" --cert "$CLIENT_PKI/client.crt" --key "$CLIENT_PKI/client.key" \
        --data "$(printf '{"action":"ACTIVATE","alarm":"CORRUPT","memberID":"%u"}' "0x$id")" \
        "https://$(address db-1):2379/v3/maintenance/alarm"
    client db-1 auth enable
}

# ---- Quota and budgets

# fill_store KEY BYTES: writes values of this size until one is refused. An N in the key stands for a counter.
fill_store() {
    local number
    for number in {1..300}; do
        if ! put_bytes "${NODES[0]}" "${1/N/$number}" "$2"; then
            grep 'space exceeded' "$WORK/put.log" || fail "a write has failed: $(cat "$WORK/put.log")"
            return
        fi
    done
    fail "no write was refused"
}

delete_keys() {
    client "${NODES[0]}" del --prefix "$1"
}

watch_and_unit_report_refusal() {
    expect 6 "" "$1" provision status --watch --times 1
    STATE_SECONDS=$HEADLINE_SECONDS wait_for refus "$1" systemctl show --property=StatusText holdfast
}

# ---- The network

# firewall NODE RULE: filters the packets that reach the host, also those of established connections.
firewall() {
    in_network "$1" nft "add table inet incident
        add chain inet incident input { type filter hook input priority 0; }
        add rule inet incident input iifname host0 $2"
}

# install_nft NODE: this machine's program, with the libraries that the host lacks.
install_nft() {
    local file
    for file in /sbin/nft $(ldd /usr/sbin/nft | grep -oP '=> (/usr)?\K/\S+'); do
        [ -e "$WORK/$1/usr$file" ] || install -D "/usr$file" "$WORK/$1/usr$file"
    done
}

# block_port PORT drop|reject NODE...
block_port() {
    local node
    for node in "${@:3}"; do
        firewall "$node" "tcp dport $1 ${2/reject/reject with tcp reset}"
    done
}

# block_peer_traffic NODE: in both directions, since a member can work over the connections that it opens itself.
block_peer_traffic() {
    block_port 2380 drop "$1"
    firewall "$1" "tcp sport 2380 drop"
}

# cut_off NODE: only the operator and the writer still reach it.
cut_off() {
    firewall "$1" "ip saddr $(address db-1)-$(address db-3) drop"
}

# open_firewall NODE...
open_firewall() {
    local node
    for node; do
        in_network "$node" nft delete table inet incident
    done
}

# set_address NODE LAST-BYTE
set_address() {
    in_network "$1" sh -c 'ip -4 addr flush dev host0 && ip addr add "$0/24" dev host0' "$NETWORK.$2"
}

# move_hosts NODE...: they reboot with new addresses, which the operator writes into the cluster's file.
move_hosts() {
    local node former
    power_cut "$@"
    for node; do
        former=$(address "$node")
        touch "$WORK/$node/moved"
        sed -i "s/$former\"/$(address "$node")\"/" "$HOME_DIR/cluster.toml"
    done
    power_on "$@"
}

# ---- Certificates and clocks

# The host's own key stays in /root/ca.key.
put_key_of_another_ca() {
    local settings='tls.dir = "/etc/other-pki"\nnode.data_dir = "/srv/other"\n'
    on "$1" sh -c 'printf "$0" >/root/other.toml && provision --config /root/other.toml pki init' "$settings"
    on "$1" sh -c 'mv "$0" /root/ca.key && cp -a /etc/other-pki/authority/ca.key "$0"' "$PKI/authority/ca.key"
}

# expire_certificates SECONDS NODE...: signs them again in the past, so that their 90 days end that long from now.
expire_certificates() {
    local node file library ca_key=$HOME_DIR/cluster.secrets/ca.key
    library=$(faketime_library)
    [ "$KIND" = cluster ] || ca_key=$(find "$WORK"/db-3/{etc,var/lib} -name ca.key)
    for node in "${@:2}"; do
        for file in "$WORK/$node$PKI"/{server,peer,client}.crt; do
            openssl x509 -in "$file" -key "${file%.crt}.key" -x509toreq -copy_extensions copyall -out "$WORK/request"
            LD_PRELOAD=$library FAKETIME=-$((90 * 86400 - $1)) FAKETIME_DISABLE_SHM=1 openssl req -in "$WORK/request" \
                -config /dev/null -copy_extensions copyall -days 90 -CA "$WORK/$node$PKI/ca.crt" -CAkey "$ca_key" -out "$WORK/expiring.crt"
            cat "$WORK/expiring.crt" >"$file"
        done
    done
}

# ---- Backups

# fail_unit NODE UNIT: starts it as its timer would.
fail_unit() {
    expect 1 "" "$1" systemctl start "$2"
}

# damage_new_backup NODE COMMAND...: runs the command on its local copy and on that in the bucket, and then the drill.
damage_new_backup() {
    local name
    expect 0 "" "$1" systemctl start holdfast-backup
    name=$(find "$WORK/$1/var/backups/holdfast" -maxdepth 1 -name 'holdfast-*' -printf '%f\n' | sort | tail -n 1)
    "${@:2}" "$WORK/$1/var/backups/holdfast/$name/snapshot.db" "$WORK"/operator/srv/s3/backups/*/"$name/snapshot.db"
    on "$1" systemctl start holdfast-backup-drill || true
    # `status` compares the times of the drill and of the next backup in whole seconds.
    sleep 1
}

disable_archive() {
    on "$1" sed -i 's/^backup.archive = .*/backup.archive.enabled = false/' /etc/holdfast/provision.toml
    expect 0 "" "$1" provision apply --allow disable:backup.archive
}

# archive_reaches SECOND
archive_reaches() {
    local end
    # The archiver's interval is seconds, so a faster poll only costs CPU time.
    sleep 0.5
    end=$(on db-3 provision backup list 2>&1 | sed -nE 's/.*any second from .* to ([0-9TZ:-]+).*/\1/p' | tail -n 1)
    [ -n "$end" ] && [ "$(date +%s -d "$end")" -gt "$1" ]
}

# once_archived COMMAND...: runs a fault that destroys the newest data, at a moment when the archive has every
# acknowledged write.
once_archived() {
    local second
    pause_writer
    second=$EPOCHSECONDS
    sleep 2
    client db-3 put /marker x >/dev/null
    wait_until archive_reaches "$second"
    "$@"
    resume_writer
}

# ---- Lost hosts and snapshots

# lose NODE...: they come back with a fresh system.
lose() {
    destroy "$@"
    reinstall "$@"
}

# Only the disk with backup.dir survives, and there is no bucket.
reinstall_beside_backups() {
    power_cut db-3
    mv "$WORK/db-3/var/backups/holdfast" "$WORK/surviving-backups"
    destroy db-3
    install_single_host
    sed -i /^backup.remote/d "$WORK/db-3/etc/holdfast/provision.toml"
    mv --no-target-directory "$WORK/surviving-backups" "$WORK/db-3/var/backups/holdfast"
}

# give_backups_to_root NODE: as a copy with cp -r does. Without a bucket, the log archive is beside them.
give_backups_to_root() {
    sed -i /^backup.remote/d "$WORK/$1/etc/holdfast/provision.toml"
    expect 0 "" "$1" provision apply --allow disable:backup.remote
    wait_until test -d "$WORK/$1/var/backups/holdfast/log"
    on "$1" sh -c 'chown -R root: /var/backups/holdfast/*; ! systemctl start holdfast-backup'
}

# kill_recovery PATTERN: kills `recover` and its connections after such a line of its output.
kill_recovery() {
    local recover="provision recover --cluster cluster.toml --confirm $CLUSTER_NAME"
    # The reader of the output sends the signal. From outside, it could come after the last step on a busy machine.
    on operator systemd-run --quiet --collect --unit=recover --working-directory=/root \
        sh -c "$recover 2>&1 | { sed -uE '/$1/q' >recover.out; kill -s KILL 0; }"
    wait_for_state inactive operator recover
    grep -qE "$1" "$HOME_DIR/recover.out" || fail "recover has ended before that line:"$'\n'"$(<"$HOME_DIR/recover.out")"
    ok "recover was killed at: $(tail -n 1 "$HOME_DIR/recover.out")"
}

# chose PATTERN: the chosen source in the comparison that `recover` has printed.
chose() {
    matches "$(grep 'is chosen' "$WORK/operator.advised")" "$1" || fail "recover did not choose '$1'"
}

start_dependent_unit() {
    write_lines "$1" /etc/systemd/system/application.service \
        '[Unit]' Requires=holdfast.service After=holdfast.service '[Service]' 'ExecStart=sleep infinity'
    on "$1" systemctl start application
}

# snapshot_and_write NODE...: the snapshot `earlier`, and writes that it lacks.
snapshot_and_write() {
    cp "$WORK/acknowledged" "$WORK/acknowledged.earlier"
    snapshot earlier "$@"
    wait_for_writes 10
}

give_up_writes_since_snapshot() {
    cp "$WORK/acknowledged.earlier" "$WORK/acknowledged"
}

# A member that was rolled back exits if the leader remembers how far its log had reached.
serves_or_has_lost_entries() {
    REQUEST_SECONDS=2 client "$1" get /marker &>/dev/null ||
        [[ $(on "$1" journalctl --no-pager -o cat -u holdfast) == *"lost entries"* ]]
}

# db-2 and db-3 go back to a snapshot, and serve. db-1 stays off, and the writer stays paused.
roll_back_majority() {
    snapshot_and_write db-2 db-3
    once_archived power_cut db-1 db-2 db-3
    pause_writer
    revert earlier db-2 db-3
    power_on db-2 db-3
}

# boot_clone NODE: a copy of it runs at the address of db-4.
boot_clone() {
    snapshot clone "$1"
    mv "$WORK/snapshots/clone/"{"$1",db-4}
    revert clone db-4
    power_on db-4
    wait_for_writes 10
}

# put_keys_locally NODE PREFIX COUNT: for a host whose certificate lacks its address.
put_keys_locally() {
    local number
    wait_for_state active "$1" holdfast
    for ((number = 0; number < $3; number++)); do
        expect 0 "" "$1" holdfast put "$2$number" x
    done
}

clone_becomes_a_store_of_its_own() {
    local output
    wait_for 'is a clone of' "$1" provision status
    output=$(on "$1" provision status 2>&1) || true
    matches "$output" 'systemctl stop holdfast.*provision recover --force-new-cluster' || fail "the clone has other advice: $output"
    on "$1" systemctl stop holdfast
    COMMAND_SECONDS=$ADVICE_SECONDS expect 0 "" "$1" provision recover --force-new-cluster --confirm "$CLUSTER_NAME"
    expect 0 /test/0 "$1" holdfast get /test/0
    wait_for 'any second from' "$1" provision status
    ! cmp --silent "$WORK"/{db-3,"$1"}"$PKI/ca.crt" || fail "the clone has kept the CA of its original"
}

lose_data_and_recover() {
    once_archived stop_server "$1"
    on "$1" find "$DATA" -mindepth 1 -delete
    recover_on "$1" 0 . --confirm "$CLUSTER_NAME"
}

# ---- Signs of life, and two histories

# recover_on NODE CODE PATTERNS [ARGUMENT...]: runs `recover` against the advice, without a terminal.
recover_on() {
    local output code=0
    output=$(COMMAND_SECONDS=$ADVICE_SECONDS on "$1" provision recover "${@:4}" 2>&1 </dev/null) || code=$?
    printf '%s\n' "$1\$ provision recover ${*:4}" "    ${output//$'\n'/$'\n    '}"
    [ "$code" = "$2" ] || fail "recover has ended with $code instead of $2"
    matches "$output" "$3" || fail "the output of recover does not match $3"
}

plan_of_recovery_names_a_new_client() {
    cp "$HOME_DIR/cluster.toml" "$WORK/cluster.toml.before"
    printf '%s\n' '[[clients]]' 'name = "planned"' 'read = ["/planned/"]' >>"$HOME_DIR/cluster.toml"
    operate 4 "user planned" "provision recover --cluster cluster.toml --overwrite-drift --plan"
    cp "$WORK/cluster.toml.before" "$HOME_DIR/cluster.toml"
}

# recover_cluster CODE WORDS
recover_cluster() {
    VERBOSE=yes COMMAND_SECONDS=$ADVICE_SECONDS operate "$@" "provision recover --cluster cluster.toml --confirm $CLUSTER_NAME"
}

# The kernel accepts connections for a frozen server.
frozen_peer_is_a_sign_of_life() {
    stop_server db-2
    signal_server db-3 STOP
    wait_for 'no leader' db-1 holdfast status
    recover_on db-1 8 '--allow discard:db-3 & !discard:db-2' --confirm "$CLUSTER_NAME"
    signal_server db-3 CONT
    on db-2 systemctl start holdfast
    wait_until_healthy
}

# The linearizable read makes sure that db-3 has all writes up to the split.
found_second_cluster() {
    client db-3 get /marker >/dev/null
    cut_off db-3
    wait_for 'no leader' db-3 holdfast status
    recover_on db-3 7 'is restored' --confirm "$CLUSTER_NAME" --allow discard:db-1 --allow discard:db-2
}

# put_keys NODE PREFIX COUNT: first waits for a leader, because a repeated write might count twice.
put_keys() {
    local number
    wait_until client "$1" get "$2"
    for number in $(seq "$3"); do
        client "$1" put "$2$number" x >/dev/null
    done
}

# has_keys PREFIX COUNT
has_keys() {
    local keys
    keys=$(client db-3 get --prefix --keys-only "$1")
    [ "$(wc -w <<<"$keys")" = "$2" ] || fail "$1 should have $2 keys, but has: $keys"
}

# counted SIDE COUNT: the refusal has said that only this history has that many writes.
counted() {
    grep -qE "Only in $1: $2 writes" "$WORK/refusal" || fail_later "recover did not count $2 writes in $1"
}

# Runs the command that `recover --cluster` has printed, on the host that it names.
copy_given_up_keys() {
    local line
    line=$(grep -m 1 'holdfast undo' "$WORK/operator.advised" | tr -d '\r') || fail "recover has saved no keys"
    expect 0 "" "$(grep -oE 'db-[0-9]' <<<"$line" | tail -n 1)" sh -c "${line##*: } --yes"
}
