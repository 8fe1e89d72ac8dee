# Draws faults from a seed, to be sourced. It knows no file of the product: it takes those that it finds on the host.

# draw COUNT: sets DRAWN to a number below COUNT. Unlike $RANDOM, the sequence is the same in every version of bash.
draw() {
    GENERATOR=$(((GENERATOR * 1103515245 + 12345) % 2147483648))
    DRAWN=$((GENERATOR / 65536 % $1))
}

# pick WORD...: sets PICKED to one of them.
pick() {
    draw $#
    PICKED=${*:DRAWN+1:1}
}

# pick_by_hash PATH...: like pick, but a seed keeps its path when others come and go, or the times in names change.
pick_by_hash() {
    local path
    draw 32768
    PICKED=$(for path; do
        echo "$(md5sum <<<"$DRAWN ${path//[0-9]/}") $path"
    done | LC_ALL=C sort | sed -n '1s/^[^ ]* *- //p')
}

# The data is on ext4, because a tmpfs can neither be frozen, nor be unmounted without losing its content.
mount_data_disk() {
    mkdir -p "$WORK/$1$DATA" "$WORK/disks"
    rm -f "$WORK/disks/$1"
    truncate --size "$DISK_SIZE" "$WORK/disks/$1"
    mkfs.ext4 -q -m 0 -U "$(md5sum <<<"$WORK $1" | sed -E 's/(.{8})(.{4})(.{4})(.{4})(.{12}).*/\1-\2-\3-\4-\5/')" "$WORK/disks/$1"
    attach_disk "$1"
    chmod 0700 "$WORK/$1$DATA"
}

attach_disk() {
    mountpoint --quiet "$WORK/$1$DATA" || mount -o loop,noinit_itable "$WORK/disks/$1" "$WORK/$1$DATA"
}

# thaw_disks NODE...: no signal ends a process that waits for a frozen disk.
thaw_disks() {
    local node
    for node; do
        ! mountpoint --quiet "$WORK/$node$DATA" || fsfreeze --unfreeze "$WORK/$node$DATA" 2>/dev/null || true
    done
}

# cause_faults SEED: one or two faults, each on one host or on all, and in half of the trials a reboot of those hosts.
cause_faults() {
    local count targets
    GENERATOR=$(cksum <<<"$1" | cut -d ' ' -f 1)
    pick db-3 db-3 "${NODES[*]}"
    read -r -a targets <<<"$PICKED"

    pick 1 1 1 2
    for ((count = PICKED; count > 0; count--)); do
        pick file file file file file file file disk disk clock identity process users users members
        "${PICKED}_fault" "${targets[@]}"
    done

    pick yes no
    if [ "$PICKED" = yes ]; then
        note_fault "reboot ${targets[*]}"
        reboot_hosts "${targets[@]}"
    fi
}

# cause_faults_while_stopped SEED: as during maintenance. No start has failed yet, so nothing has reported the faults.
cause_faults_while_stopped() {
    local count
    GENERATOR=$(cksum <<<"$1" | cut -d ' ' -f 1)
    on db-3 systemctl stop holdfast
    pick 1 1 1 2
    for ((count = PICKED; count > 0; count--)); do
        pick file file unit unit owner port disk
        "${PICKED}_fault" db-3
    done
}

# cause_degradation SEED: db-3 serves a busy application badly, or only from the inside.
cause_degradation() {
    GENERATOR=$(cksum <<<"$1" | cut -d ' ' -f 1)
    start_writer
    wait_for_writes 10
    pick loss loss lockout lockout lockout lockout starvation slow_disk large_packets
    case $PICKED in
    loss)
        pick 30 40 50 60
        note_fault "drop $PICKED % of the packets to db-3"
        firewall db-3 "numgen random mod 100 < $PICKED drop"
        person_can open_firewall db-3
        ;;
    lockout)
        lockout_fault db-3
        restart_sometimes
        ;;
    large_packets)
        # As with a wrong MTU. An idle watch stays alive, while every handshake hangs.
        as_client "https://$(address db-3):2379" timeout 150 "$HOLDFAST" watch /load/idle >/dev/null 2>&1 &
        sleep 2
        note_fault "drop the large packets to the client port of db-3"
        firewall db-3 "tcp dport 2379 meta length > 576 drop"
        person_can open_firewall db-3
        # The server gives a handshake up only after some seconds.
        sleep 20
        ;;
    starvation)
        note_fault "let the server of db-3 run for a tenth of the time"
        alternate "signal_server db-3 STOP" "signal_server db-3 CONT"
        ;;
    slow_disk)
        note_fault "let the data disk of db-3 write for a tenth of the time"
        alternate "fsfreeze --freeze $WORK/db-3$DATA" "thaw_disks db-3"
        ;;
    esac
}

# An operator tries that first, and it must not pass for the cure.
restart_sometimes() {
    pick yes no
    [ "$PICKED" = yes ] || return 0
    # The member stores what it has seen every five seconds.
    sleep 11
    echo "fault: restart the server of db-3"
    on db-3 systemctl restart holdfast
}

# lockout_fault NODE: the host itself keeps the application out, which runs at the address of the bridge.
lockout_fault() {
    install_nft "$1"
    pick drop reject source answers
    note_fault "lock the application out of $1 ($PICKED)"
    case $PICKED in
    drop | reject) block_port 2379 "$PICKED" "$1" ;;
    source) firewall "$1" "ip saddr != $NETWORK.1-$NETWORK.200 tcp dport 2379 drop" ;;
    answers)
        in_network "$1" nft "add table inet incident
            add chain inet incident output { type filter hook output priority 0; }
            add rule inet incident output oifname host0 tcp sport 2379 drop"
        ;;
    esac
    person_can open_firewall "$1"
}

# alternate HINDER RELEASE: runs these commands in turns, until a person ends that.
alternate() {
    touch "$WORK/fault.runs" "$WORK/fault.active"
    (
        trap 'rm "$WORK/fault.active"' EXIT
        while [ -e "$WORK/fault.runs" ]; do
            $1
            sleep 1.8
            $2
            sleep 0.2
        done
    ) &
    person_can end_alternation
}

end_alternation() {
    rm -f "$WORK/fault.runs"
    wait_until test ! -e "$WORK/fault.active"
}

# A trial that has failed leaves these running.
end_background_work() {
    end_alternation
    stop_writer
}

# cause_loss SEED: a disk or a host is destroyed under a writer, and a blank one takes its place.
cause_loss() {
    local kinds=(data_disk backup_disk host) targets lost_at node
    local kind=${kinds[$1 % 3]}
    GENERATOR=$(cksum <<<"$1" | cut -d ' ' -f 1)

    # Each host has its turn, and then all data disks go together.
    targets=("${NODES[$1 / 3 % 4]:-}")
    [ -n "${targets[0]}" ] || targets=(db-3)
    [[ $kind != data_disk || $(($1 / 3 % 4)) != 3 ]] || targets=("${NODES[@]}")

    # Some writes must be older than any that may be lost.
    start_writer
    draw "$INTERVAL_SECONDS"
    sleep $((INTERVAL_SECONDS + MARGIN_SECONDS + 5 + DRAWN))
    note_fault "lose the ${kind/_/ } of ${targets[*]}"
    lost_at=$EPOCHSECONDS
    power_cut "${targets[@]}"
    stop_writer
    for node in "${targets[@]}"; do
        "replace_$kind" "$node"
    done
    [ "$kind" = host ] || power_on "${targets[@]}"

    if [[ $kind != backup_disk && ${#targets[@]} == "${#NODES[@]}" ]]; then
        # Each key begins with the time of its write.
        awk -F / -v limit=$((lost_at - INTERVAL_SECONDS - MARGIN_SECONDS)) '$3 < limit' "$WORK/acknowledged" >"$WORK/older"
        mv "$WORK/older" "$WORK/acknowledged"
    fi
    has_acknowledged 1 || fail "the writer has no write that must survive"
}

replace_data_disk() {
    umount "$WORK/$1$DATA"
    mount_data_disk "$1"
}

replace_backup_disk() {
    find "$WORK/$1/var/backups/holdfast" -mindepth 1 -delete
}

replace_host() {
    # shellcheck disable=SC2153 # the script sets KIND
    if [ "$KIND" = cluster ]; then
        lose "$1"
        return
    fi
    if [ "${BUCKET:-yes}" = no ]; then
        reinstall_beside_backups
    else
        destroy "$1"
        install_single_host
    fi
    # The CA is gone too, so the application gets new files.
    # shellcheck disable=SC2034 # the writer of the script reads it
    CLIENT_PKI=$WORK/$1/etc/holdfast/clients/web
}

note_fault() {
    echo "fault: $*"
    echo "$*" >>"$WORK/faults"
}

# person_can COMMAND...: notes how a person would remove the cause of the last fault.
person_can() {
    echo "$*" >>"$WORK/corrections"
}

# Whether a person can remove the cause of every fault, and has not done so yet.
has_corrections() {
    [ -e "$WORK/corrections" ] && [ "$(wc -l <"$WORK/corrections")" = "$(grep -cv ^reboot "$WORK/faults")" ]
}

correct_faults() {
    local command
    while read -r -a command -u 3; do
        echo "person: ${command[*]}"
        "${command[@]}"
    done 3<"$WORK/corrections"
    mv "$WORK/corrections" "$WORK/corrected"
}

# for_each COMMAND ARGUMENT NODE...
for_each() {
    local node
    for node in "${@:3}"; do
        "$1" "$node" "$2"
    done
}

reboot_hosts() {
    thaw_disks "$@"
    power_cut "$@"
    power_on "$@"
}

# /usr is left out, because the copies of a host share its files.
file_fault() {
    local paths path action node
    mapfile -t paths < <(cd "$WORK/$1" && find etc var/lib var/backups -path var/lib/dpkg -prune -o \
        \( -path '*holdfast*' -o -path '*provision*' -o -path 'etc/credstore/*' \) -print | LC_ALL=C sort)
    pick_by_hash "${paths[@]}"
    path=/$PICKED
    pick delete truncate chmod chown
    action=$PICKED
    [[ $action != truncate || -f $WORK/$1$path ]] || action=delete
    [[ $path != "$DATA"* || $action == ch* ]] || touch "$WORK/data-is-damaged"

    note_fault "$action $path on $*"
    for node; do
        # Another host may lack the file, and a mount point cannot be deleted.
        case $action in
        delete) on "$node" rm -rf "$path" ;;
        truncate) on "$node" sh -c 'truncate --no-create --size=$(($(stat -L --format=%s "$0") / 2)) "$0"' "$path" ;;
        chmod) on "$node" chmod 0 "$path" ;;
        chown) on "$node" chown nobody:nogroup "$path" ;;
        esac || true
    done
}

disk_fault() {
    local node
    pick fill freeze unmount detach
    note_fault "$PICKED the data disk of $*"
    case $PICKED in
    fill)
        for_each fill_disk 0 "$@" || true
        person_can for_each remove_file "$DATA/filler" "$@"
        ;;
    freeze)
        for node; do
            ! mountpoint --quiet "$WORK/$node$DATA" || fsfreeze --freeze "$WORK/$node$DATA" || true
        done
        person_can thaw_disks "$@"
        # Any further fault would wait for the disk.
        count=1
        ;;
    unmount)
        for node; do
            on "$node" umount --lazy "$DATA" || true
        done
        person_can boot_with_disks "$@"
        ;;
    detach)
        power_cut "$@"
        for node; do
            umount "$WORK/$node$DATA" || true
        done
        power_on "$@"
        person_can boot_with_disks "$@"
        ;;
    esac
}

unit_fault() {
    local dir
    pick mask disable limit limit
    case $PICKED in
    mask)
        note_fault "mask the unit on $1"
        on "$1" ln --symbolic --force /dev/null /etc/systemd/system/holdfast.service
        ;;
    disable)
        note_fault "disable the unit on $1"
        on "$1" systemctl disable holdfast || true
        ;;
    limit)
        pick /etc/systemd/system/holdfast.service.d{,,} /etc/systemd/system/service.d /run/systemd/system/holdfast.service.d
        dir=$PICKED
        pick LimitAS=4G LimitNOFILE=16 User=nobody EnvironmentFile=/etc/missing.env ExecStartPre=/bin/false \
            "InaccessiblePaths=$DATA" WorkingDirectory=/missing
        # Other services would fail too.
        [ "$dir" != /etc/systemd/system/service.d ] || PICKED=LimitAS=4G
        note_fault "set $PICKED in $dir on $1"
        on "$1" sh -c 'mkdir -p "$0" && printf "[Service]\n%s\n" "$1" >"$0/baseline.conf"' "$dir" "$PICKED"
        person_can remove_unit_file "$1" "$dir/baseline.conf"
        # Only a start shows whether the server works with it.
        on "$1" sh -c 'systemctl daemon-reload; timeout 20 systemctl restart holdfast' || true
        ;;
    esac
    on "$1" systemctl daemon-reload
}

remove_unit_file() {
    on "$1" rm -f "$2"
    on "$1" systemctl daemon-reload
}

# As after a reinstallation in which the account gets another ID.
owner_fault() {
    note_fault "give the data of $1 to another user"
    on "$1" chown --recursive 4711:4711 "$DATA" || true
}

port_fault() {
    note_fault "take the client port of $1"
    on "$1" systemd-run --quiet --collect --unit=squatter systemd-socket-activate --accept --listen=0.0.0.0:2379 /bin/true || true
    person_can free_port "$1"
}

# A reboot for another fault may have freed it already.
free_port() {
    on "$1" systemctl stop squatter || true
}

remove_file() {
    rm -f "$WORK/$1$2"
}

boot_with_disks() {
    thaw_disks "$@"
    power_cut "$@"
    for_each attach_disk '' "$@"
    power_on "$@"
}

clock_fault() {
    local node
    pick +10m -10m +70d -70d +1y -1y
    note_fault "shift the clock of $* by $PICKED"
    for node; do
        # The restart with the fake clock may wait for a quorum in vain.
        COMMAND_SECONDS=15 shift_clock "$node" "$PICKED" || true
    done
    person_can for_each set_clock +0 "$@"
}

identity_fault() {
    pick name address
    note_fault "change the $PICKED of db-3"
    case $PICKED in
    name) on db-3 sh -c 'echo renamed >/etc/hostname && hostname renamed' ;;
    address)
        set_address db-3 33
        person_can set_address db-3 3
        ;;
    esac
}

process_fault() {
    local unit node
    pick holdfast holdfast holdfast-archive
    unit=$PICKED
    note_fault "kill $unit four times on $*"
    for _ in 1 2 3 4; do
        for node; do
            on "$node" systemctl kill --kill-who=main --signal=KILL "$unit" || true
        done
        sleep 7
    done
}

users_fault() {
    local role
    role=$(etcdctl_as_root user get web | sed -n 's/^Roles: //p') || true
    pick "user delete web" "auth disable" "user grant-role web root" "user revoke-role web $role" "role delete $role" \
        "role revoke-permission $role /load/ --prefix" "role grant-permission $role readwrite /other/ --prefix"
    etcdctl_fault
}

members_fault() {
    local id
    id=$(etcdctl_as_root member list | sed -n '$s/,.*//p') || true
    pick "member add stray --peer-urls https://$(address db-4):2380" "member remove $id" \
        "member add stray --learner --peer-urls https://$(address db-4):2380"
    etcdctl_fault
}

# Runs the picked command. An earlier fault, or the server itself, may prevent it.
etcdctl_fault() {
    local words
    read -r -a words <<<"$PICKED"
    note_fault "etcdctl $PICKED"
    etcdctl_as_root "${words[@]}" || true
}

# etcdctl's commands for users and roles ignore its own timeout, and would wait for a member without end.
etcdctl_as_root() {
    CLIENT_PKI=$WORK/root-pki STATE_SECONDS=5 as_client "https://$(address db-3):2379" timeout 10 "$ETCD_DIR/etcdctl" "$@"
}
