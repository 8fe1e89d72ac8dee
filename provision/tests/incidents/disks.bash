# Gives the hosts disks on loop devices, to be sourced. The devices, their file systems and the mounts are real. A
# container has no udev, so a script makes its links and its database; the model of a cloud's disk is imitated too.

BY_ID=/dev/disk/by-id

# new_disk SERIAL
new_disk() {
    mkdir -p "$WORK/loop-disks"
    rm -f "$WORK/loop-disks/$1"
    truncate --size "$DISK_SIZE" "$WORK/loop-disks/$1"
}

# plug_in NODE SERIAL [MODEL]: the disk stays until the host goes down.
plug_in() {
    local device
    rm -f "$WORK/$1/usr/bin/udevadm"
    cat >"$WORK/$1/usr/bin/udevadm" <<'SCRIPT'
#!/bin/sh
mkdir -p /run/udev/data /dev/disk/by-uuid /dev/disk/by-label
for device in /dev/loop*; do
    UUID= LABEL=
    eval "$(blkid -p -o export "$device" | grep -E '^(UUID|LABEL)=')"
    [ -z "$UUID" ] || ln -sf "$device" "/dev/disk/by-uuid/$UUID"
    [ -z "$UUID" ] || echo "E:ID_FS_UUID=$UUID" >"/run/udev/data/b$(cat "/sys/class/block/${device#/dev/}/dev")"
    [ -z "$LABEL" ] || ln -sf "$device" "/dev/disk/by-label/$LABEL"
done
chmod -R a+rX /run/udev /dev/disk
SCRIPT
    chmod 0755 "$WORK/$1/usr/bin/udevadm"

    device=$(losetup --find --show "$WORK/loop-disks/$2")
    # While a process has the device open, the kernel postpones its removal.
    on "$1" sh -ec '
        mknod "$0" b $(tr : " " <"/sys/class/block/${0#/dev/}/dev")
        systemd-run --quiet --property=Type=exec --property="StandardInput=file:$0" sleep infinity
        mkdir -p "${1%/*}" && ln -s "$0" "$1"
        [ "$(stat --file-system --format=%T /sys/block)" = tmpfs ] && [ -w /sys/block ] || mount -t tmpfs tmpfs /sys/block
        mkdir -p "/sys/block/${0#/dev/}/device" && echo "$2" >"/sys/block/${0#/dev/}/device/model"
        udevadm' "$device" "$BY_ID/$2" "${3:-}" || { losetup --detach "$device"; fail "$device was not plugged in"; }
    losetup --detach "$device"
}

uuid_of() {
    blkid -p -s UUID -o value "$WORK/loop-disks/$1"
}

# ---- A disk that the operator mounts

# move_data_by_hand NODE: only a job can notice the new disk.
move_data_by_hand() {
    new_disk manual
    mkfs.ext4 -q "$WORK/loop-disks/manual"
    plug_in "$1" manual
    stop_server "$1"
    on "$1" sh -ec 'mount "$0" /mnt; cp -aT "$1" /mnt; umount /mnt; rm -r "$1"/*' "$BY_ID/manual" "$DATA"
    mount_by_hand "$1"
    expect 0 "" "$1" systemctl start holdfast
    wait_until_healthy
    expect 0 "" "$1" systemctl start holdfast-backup
    expect 0 "nothing to do" "$1" provision plan
}

mount_by_hand() {
    on "$1" mount "$BY_ID/manual" "$DATA"
}

reboot_without_mount() {
    power_cut "$1"
    power_on "$1"
    plug_in "$1" manual
}

commands_refuse_to_do_without_the_disk() {
    local consent
    consent="--allow discard:$(uuid_of manual)"
    recover_on db-3 8 "still attached as /dev/loop & $consent" --confirm "$CLUSTER_NAME"
    expect 8 "$consent" db-3 provision restore --confirm "$CLUSTER_NAME"
    # shellcheck disable=SC2086 # two words
    recover_on db-3 4 "Its data is not used" --plan $consent
    if [ "$KIND" = cluster ]; then
        recover_cluster 8 "$consent"
        operate 8 "$consent" "provision deploy cluster.toml"
        operate 4 "Its data is not used" "provision deploy cluster.toml --plan $consent"
    fi
    expect 1 "" db-3 test -e "$DATA/member"
}

# ---- The local disk of a cloud instance

# use_instance_disk NODE...: gives them the settings that the first boot of a cloud image writes.
use_instance_disk() {
    local node layers
    for node; do
        power_cut "$node"
        cp --archive "$WORK/$node$DATA" "$WORK/$node$DATA.copy"
        umount "$WORK/$node$DATA"
        mv --no-target-directory "$WORK/$node$DATA.copy" "$WORK/$node$DATA"
        power_on "$node"
        wait_until_healthy

        new_disk "$node-first"
        plug_in "$node" "$node-first" EphemeralDisk
        layers=$WORK/$node/usr/lib/holdfast/provision.d
        mkdir -p "$layers"
        printf '[node]\ndata_disk = "holdfast-data"\nformat_blank = "%s"\n' "$BY_ID/$node-first" >"$layers/00-local-disk.toml"
        printf '[node]\nuse_local_disk = true\n' >"$layers/10-cloud.toml"
        expect 0 "moved the data" "$node" provision apply
        wait_until_healthy
    done
}

# stop_and_start_instance NODE...: each gets a local disk with a file system, a blank network disk, and a new local disk
# that reads as random bytes, as an encrypted one does.
stop_and_start_instance() {
    local node
    power_cut "$@"
    power_on "$@"
    for node; do
        new_disk "$node-used"
        mkfs.ext4 -q -L scratch "$WORK/loop-disks/$node-used"
        plug_in "$node" "$node-used" EphemeralDisk
        new_disk "$node-network"
        plug_in "$node" "$node-network" PersistentDisk
    done
    recover_on "$1" 8 "no blank local disk & $1-used has a signature" --confirm "$CLUSTER_NAME"

    for node; do
        new_disk "$node-second"
        head -c 4M /dev/zero | openssl enc -aes-128-ctr -K "$(printf %032d 1)" -iv "$(printf %032d 1)" |
            dd of="$WORK/loop-disks/$node-second" conv=notrunc status=none
        plug_in "$node" "$node-second" EphemeralDisk
    done
}

# one_command_has_formatted_only_the_new_disk NODE...
one_command_has_formatted_only_the_new_disk() {
    local node
    [ "$(wc -l <"$WORK/commands")" = 1 ] || fail "it took several commands: $(<"$WORK/commands")"
    for node; do
        expect 0 "$(on "$node" realpath "$BY_ID/$node-second")" "$node" findmnt --noheadings --output SOURCE "$DATA"
        expect 0 scratch "$node" blkid -p "$BY_ID/$node-used"
        expect 2 "" "$node" blkid -p "$BY_ID/$node-network"
        expect 0 "nothing to do" "$node" provision plan
    done
}
