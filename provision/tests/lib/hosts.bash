# Turns the hosts of a network on and off, and installs software on them; sourced by cluster.bash.

FIRST_BOOT=$TOP/provision/src/appliance/install/files/provision-first-boot.service

# boot_all NODE...
boot_all() {
    local node
    for node; do
        boot "$node"
    done
    for node; do
        wait_until_running "$node"
    done
}

# boot_without_quorum NODE: connects its network, but does not wait for the end of the boot, which needs other members.
boot_without_quorum() {
    local deadline=$((SECONDS + BOOT_SECONDS))
    boot "$1"
    until find_leader "$1" "${NSPAWN[$1]}" && connect "$1" 2>/dev/null; do
        [ "$SECONDS" -lt "$deadline" ] || fail "$1 does not boot"
        sleep 0.5
    done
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

# power_cycle NODE...: unlike power_on, this waits for the end of the boot.
power_cycle() {
    power_cut "$@"
    boot_all "$@"
}

# discard NODE: the host and its disk are lost.
discard() {
    power_cut "$1"
    rm -rf "${WORK:?}/$1"
}

# install_seed NODE: a container has no seed disk, so the files in its user data in $WORK/seeds are written as cloud-init
# writes them.
install_seed() {
    local tree=$WORK/$1
    mkdir -p "$tree/etc/holdfast/provision.d" "$tree/var/lib/provision"
    awk -v tree="$tree" '/^  - path: / { file = tree $3 } sub(/^      /, "") { print >file }' "$WORK/seeds/$1.user-data"
    cp "$FIRST_BOOT" "$tree/etc/systemd/system/"
    ln -sf ../provision-first-boot.service "$tree/etc/systemd/system/multi-user.target.wants/"
}

# on_all COMMAND...
on_all() {
    local node
    for node in "${NODES[@]}"; do
        on "$node" "$@"
    done
}

# What a run that changes nothing must leave alone on all hosts. The archiver writes its records at any time.
fingerprint() {
    local node
    for node in "${NODES[@]}"; do
        on "$node" find /etc /usr/bin /usr/lib/systemd /var/lib -type f -not -path '*/preflight/*' -not -path '*/holdfast/member/*' \
            -not -name clock.json -not -name machine.json -not -path '*/maintenance/*archive*' \
            -not -path '/var/lib/systemd/*' -not -path '/var/lib/sudo/*' -printf '%p %m %u %s %T@\n' | sort
        on "$node" systemctl show --property=MainPID holdfast
    done
}

server_processes() {
    local node
    for node in "${NODES[@]}"; do
        on "$node" systemctl show --property=MainPID holdfast.service
    done
}
