# Scenarios of hosts/adopt, to be sourced: an etcd whose data is there only after other units have run.

INHERITED=/etc/systemd/system/holdfast.service.d/10-inherited.conf

# write_step NAME COMMAND [LINE...]: a slow unit that no target starts.
write_step() {
    put_file "/etc/systemd/system/$1.service" '[Service]' Type=oneshot RemainAfterExit=yes 'ExecStart=/bin/sleep 1' \
        "ExecStart=$2" "${@:3}"
}

# expect_member_after_reboot KEY VALUE
expect_member_after_reboot() {
    inside systemctl reboot || true
    wait_for_reboot --
    wait_for_state active -- holdfast.service
    wait_for_state active -- store-volume.service
    get -- "$1" "$2"
    expect 1 "" -- sh -c 'journalctl --boot --no-pager | grep "ordering cycle"'
}

# Each of three units mounts a part of the path to the data, and etcd depends on each in another way.
boot_dependencies_are_planned() {
    local drop_in=/etc/systemd/system/store-volume.service.d/own.conf
    prepare_host
    inside mkdir -p /srv/disks/{a/b,b/c,c} /srv/a
    write_step attach-a '/bin/mount --bind /srv/disks/a /srv/a' 'ExecStop=/bin/umount --lazy /srv/a' '[Unit]' StopWhenUnneeded=yes
    write_step attach-b '/bin/mount --bind /srv/disks/b /srv/a/b' '[Unit]' After=attach-a.service
    write_step attach-c '/bin/mount --bind /srv/disks/c /srv/a/b/c' '[Unit]' After=attach-b.service \
        Before=store-volume.service '[Install]' RequiredBy=store-volume.service
    write_unit store-volume '[Unit]' Requires=attach-a.service After=attach-a.service \
        '[Service]' Type=notify 'ExecStart=/opt/etcd-3.7/etcd --data-dir /srv/a/b/c/data'
    put_file "$drop_in" '[Unit]' Wants=attach-b.service After=attach-b.service
    inside systemctl enable --quiet attach-c
    inside systemctl start store-volume
    put -- before "written by etcd"

    put_file "${drop_in%/*}/later.conf" '[Service]' ExecStartPre=/usr/local/bin/prepare
    expect 8 "would not get ExecStartPre=/usr/local/bin/prepare" -- provision adopt --yes
    put_file "${drop_in%/*}/later.conf" '[Unit]' After=default.target
    expect 8 "After=default.target (ordering cycle)" -- provision adopt --yes
    put_file "${drop_in%/*}/later.conf" '[Service]' 'ExecStartPre=/bin/mkdir -p /run/store' TasksMax=999
    inside systemctl daemon-reload
    expect 4 "Requires=attach-a.service attach-c.service; Wants=attach-b.service" -- provision adopt --plan
    expect 4 "ExecStartPre=/bin/mkdir -p /run/store; TasksMax=999" -- provision adopt --plan
    # The plan of `deploy` has these notes.
    expect_response "Requires=attach-a.service" -- Inspect null
    expect_response "TasksMax=999" -- Inspect null
}

member_gets_its_volume_at_a_boot() {
    expect 0 "runs holdfast" -- provision adopt --yes --overwrite-drift
    put -- after "written by holdfast"
    # As if etcd's package had been removed.
    inside mv /etc/systemd/system/store-volume.service.d /srv/saved-drop-ins
    expect 0 "" -- provision apply
    expect 0 "Wants=attach-b.service" -- cat "$INHERITED"
    inside mv /srv/saved-drop-ins /etc/systemd/system/store-volume.service.d
    expect_member_after_reboot after "written by holdfast"
    expect 0 "nothing to do" -- provision plan
}

way_back_removes_the_inherited_dependencies() {
    expect 0 "runs etcd 3.7" -- provision adopt --back --yes
    get -- after "written by holdfast"
    expect 1 "" -- sh -c 'systemctl show holdfast | grep attach-'
    [ -z "$(ls -A "$TREE/etc/systemd/system.control")" ] || fail "files of the stand-in are left"
}

# Release 0.4.0 wrote the same files, except for the drop-in and the link to it.
member_of_release_0_4_gets_the_dependencies() {
    inside sed -i /StopWhenUnneeded/d /etc/systemd/system/attach-a.service
    expect 0 "runs holdfast" -- provision adopt --yes --overwrite-drift
    inside sh -c "rm $INHERITED /etc/systemd/system.control/store-volume.service.d/*inherited.conf"
    put_file /etc/systemd/system/store-volume.service.d/unused.conf '[Unit]' BindsTo=removed.service \
        'After=removed.service multi-user.target' RequiresMountsFor=/srv/a
    # The stand-in hides each drop-in that etcd had.
    inside sh -c 'cd /etc/systemd/system.control/store-volume.service.d && cp own.conf unused.conf'
    inside systemctl daemon-reload

    expect 4 "dependencies" -- provision plan
    expect 0 "BindsTo=removed.service (not active now)" -- provision apply
    expect 0 "nothing to do" -- provision plan
    expect_member_after_reboot after "written by holdfast"
}
