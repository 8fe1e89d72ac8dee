# Commands that are interrupted, fail, or wait for a frozen disk, to be sourced.

RECORDS=/var/lib/provision

# kill_restore SIGNAL: ends a restore on db-3 while it waits for the tool that restores the data.
kill_restore() {
    on db-3 systemctl disable --quiet --now holdfast
    write_lines db-3 /root/waiting-tool '#!/bin/sh' 'case "$*" in *restore*) touch /root/waits; exec sleep 60 ;; esac' \
        'exec /usr/bin/holdfast.real "$@"'
    on db-3 sh -ec 'rm -f /root/waits; chmod +x /root/waiting-tool; mv /usr/bin/holdfast /usr/bin/holdfast.real
        cp /root/waiting-tool /usr/bin/holdfast'
    on db-3 systemd-run --quiet --collect --unit=restore --setenv=SUDO_USER=alice provision restore --confirm "$CLUSTER_NAME"
    wait_until test -e "$WORK/db-3/root/waits"

    read_status db-3
    matches "$HEADLINE" '!interrupted' || fail "a running restore counts as interrupted: $HEADLINE"
    on db-3 systemctl kill --kill-whom=main --signal="$1" restore
    wait_for_state inactive db-3 restore
    on db-3 mv /usr/bin/holdfast.real /usr/bin/holdfast
}

# Kills a restore on db-3 after it has replaced the data, when it enables the server.
kill_restore_before_start() {
    on db-3 systemctl disable --quiet --now holdfast
    write_lines db-3 /root/killing/systemctl '#!/bin/sh' 'case "$*" in *enable*) kill -9 $PPID; exit 1 ;; esac' \
        'exec /usr/bin/systemctl "$@"'
    on db-3 chmod +x /root/killing/systemctl
    on db-3 env PATH=/root/killing:/usr/sbin:/usr/bin provision restore --confirm "$CLUSTER_NAME" || true
}

# Kills it on the operator's machine, at the first step after the one that stops the three members.
kill_restore_of_cluster() {
    write_lines operator /root/killing/ssh '#!/bin/sh' 'case "$*" in *RecoveryStep*) echo >>/root/killing/steps ;; esac' \
        '[ "$(wc -l </root/killing/steps)" -le 3 ] || exec systemctl kill --signal=KILL restore' 'exec /usr/bin/ssh "$@"'
    on operator sh -ec 'chmod +x /root/killing/ssh; : >/root/killing/steps'
    on operator systemd-run --quiet --collect --unit=restore --working-directory=/root --setenv=PATH=/root/killing:/usr/bin \
        provision deploy cluster.toml --restore latest --confirm "$CLUSTER_NAME"
    wait_for_state inactive operator restore
}

# Neither a plan nor a refusal closes the record, and no advice starts the old data.
restore_stays_open() {
    expect 4 "" db-3 provision restore --plan
    expect 3 "not the cluster's name" db-3 provision restore --confirm other
    read_status db-3
    matches "$OUTPUT" 'restore was interrupted & !Next.*: (provision recover|systemctl)' || fail "$OUTPUT"
}

# fail_reload NODE: a mount point cannot be replaced.
fail_reload() {
    on "$1" mount --bind /etc/holdfast/holdfast.env /etc/holdfast/holdfast.env
    write_lines "$1" "$LAYER" 'storage.quota = "64MiB"'
    expect 1 "" "$1" systemctl reload holdfast
    wait_for "holdfast.env" "$1" journalctl -u holdfast -p err
}

# A directory for backups and the configuration, which has an edit, are on that disk too.
freeze_data_disk() {
    move_data_by_hand db-3
    write_lines db-3 "$LAYER" 'storage.quota = "64MiB"'
    on db-3 sh -ec 'install -d -o holdfast "$0/backups"; cp -a /etc/holdfast "$0/etc"; mount --bind "$0/etc" /etc/holdfast' "$DATA"
    touch "$WORK/frozen"
    on db-3 fsfreeze --freeze "$DATA"
}

# No signal ends a process that waits for a frozen disk, so every row ends with this.
thaw_data_disk() {
    [ -e "$WORK/frozen" ] || return 0
    on db-3 fsfreeze --unfreeze "$DATA"
    rm "$WORK/frozen"
}

# ends_on_frozen_disk CODE PATTERNS ARGUMENT...: its reader must get the end of the output too.
ends_on_frozen_disk() {
    local text
    text=$(COMMAND_SECONDS=$ADVICE_SECONDS on db-3 sh -c '{ provision "$@"; echo "exit code $?"; } 2>&1 | cat' sh "${@:3}")
    printf '%s\n' "db-3\$ provision ${*:3}" "    ${text//$'\n'/$'\n    '}"
    matches "$text" "$2 & exit code $1" || fail "provision ${*:3} has not ended with $1 and $2"
}

commands_end_on_frozen_disk() {
    local stalled="no response from the disk of" backup
    ends_on_frozen_disk 1 "$stalled $DATA/backups" backup create --dir "$DATA/backups" &
    backup=$!
    ends_on_frozen_disk 6 "Needs attention" status
    ends_on_frozen_disk 2 "FAIL +disk.fsync_p99 +$stalled $DATA" check
    ends_on_frozen_disk 1 "$stalled /etc/holdfast" apply
    wait "$backup"

    # Their threads still wait, but they have released their locks.
    expect 0 "" db-3 flock --nonblock /run/provision/lock true
    expect 0 "" db-3 flock --nonblock "$RECORDS/maintenance/lock" true
}
