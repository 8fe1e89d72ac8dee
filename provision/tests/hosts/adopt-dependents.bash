# Scenarios of hosts/adopt, to be sourced: an etcd that other units depend on, or that shares its unit.

# Each kind of dependency, one through another unit, and one through an alias.
APPLICATIONS=(requires requisite bound part indirect aliased)

# write_unit NAME LINE...: an enabled unit.
write_unit() {
    printf '%s\n' "${@:2}" '[Install]' WantedBy=multi-user.target >"$TREE/etc/systemd/system/$1.service"
    inside systemctl enable --quiet "$1"
}

# write_application NAME DEPENDENCY
write_application() {
    write_unit "$1" '[Unit]' "$2" "After=${2#*=}" '[Service]' 'ExecStart=/bin/sleep infinity'
}

application_pids() {
    inside systemctl show --property=MainPID --value "${APPLICATIONS[@]}" | xargs
}

expect_applications_run() {
    local name
    for name in "${APPLICATIONS[@]}"; do
        inside systemctl --quiet is-active "$name" || fail "$name.service does not run"
    done
    ok "all applications run"
}

# without_restarts COMMAND: the applications must keep their processes during the command.
without_restarts() {
    local before
    before=$(application_pids)
    "$@"
    expect_applications_run
    [ "$(application_pids)" = "$before" ] || fail "applications were restarted: $before, then $(application_pids)"
}

# refuse_manual_start yes|no: for the unit that depends on etcd through another one.
refuse_manual_start() {
    mkdir -p "$TREE/etc/systemd/system/indirect.service.d"
    printf '[Unit]\nRefuseManualStart=%s\n' "$1" >"$TREE/etc/systemd/system/indirect.service.d/start.conf"
    inside systemctl daemon-reload
}

# Frees the ports of the packaged etcd, and removes the endpoint that an earlier adoption has left for the tools.
prepare_host() {
    inside systemctl disable --quiet --now etcd.service
    inside rm -f /etc/holdfast-client.env
}

shared_unit_is_refused() {
    prepare_host
    write_unit manager '[Service]' 'ExecStart=/bin/sh -c "sleep infinity & /usr/bin/etcd --data-dir /srv/managed; exit"'
    inside systemctl start manager
    wait_for OK -- holdfast put key value
    expect 8 "manager.service runs more than etcd: sleep" -- provision adopt --yes
    expect 0 "" -- systemctl --quiet is-active manager
    inside systemctl disable --quiet --now manager
}

# The command is in a drop-in, and has a wrapper shell and a separate port for HTTP.
dependents_are_listed() {
    prepare_host
    write_unit store '[Service]' Type=notify NotifyAccess=all ExecStart=/bin/false '[Install]' Alias=store-alias.service
    mkdir "$TREE/etc/systemd/system/store.service.d"
    cat >"$TREE/etc/systemd/system/store.service.d/override.conf" <<'UNIT'
[Unit]
Wants=part.service
[Service]
Restart=always
SuccessExitStatus=143
ExecStart=
ExecStart=/bin/sh -c "/opt/etcd-3.7/etcd --data-dir /srv/store --listen-client-http-urls http://127.0.0.1:2382; exit"
UNIT
    write_application requires Requires=store.service
    write_application requisite Requisite=store.service
    write_application bound BindsTo=store.service
    write_application part PartOf=store.service
    # At a boot, only etcd's unit starts this one.
    inside systemctl disable --quiet part
    write_application indirect Requires=bound.service
    write_application aliased Requires=store-alias.service
    printf '[Unit]\nBindsTo=store.service\n[Service]\nExecStart=/bin/sleep infinity\n' >"$TREE/etc/systemd/system/later@.service"
    inside systemctl start store "${APPLICATIONS[@]}"
    expect 0 "" -- holdfast put before "written by etcd"
    expect 4 "aliased.service, bound.service, later@.service (not running), part.service, requires.service, requisite.service, indirect.service" \
        -- provision adopt --plan
    refuse_manual_start yes
    without_restarts expect 8 "could not be started again if they stop: indirect.service" -- provision adopt --yes
    refuse_manual_start no
}

dependents_survive_a_rollback() {
    break_server 'exit 2'
    without_restarts expect 9 "was rolled back" -- provision adopt --yes --overwrite-drift
    repair_server
    expect 0 "written by etcd" -- holdfast get before
}

dependents_survive_an_interrupted_adoption() {
    interrupt_adoption
    expect_applications_run
    # As if these had exited without their store.
    inside systemctl stop bound requires
    expect 0 "start bound.service again" -- provision adopt --yes --overwrite-drift
    expect_applications_run
    expect 0 "written by etcd" -- holdfast get before
    expect 0 "nothing to do" -- provision plan
}

dependents_survive_restarts_and_a_reboot() {
    without_restarts expect 0 "" -- provision restart --rolling
    without_restarts inside systemctl stop holdfast
    expect 0 "" -- systemctl start later@1
    # An application must not start a member that the operator has stopped.
    expect 3 "inactive" -- systemctl is-active holdfast
    inside systemctl reboot || true
    wait_for_reboot --
    expect_applications_run
    expect 0 "written by etcd" -- holdfast get before
    expect 0 "SubState=exited" -- systemctl show --property=SubState store
}

dependents_survive_the_return_to_etcd() {
    refuse_manual_start yes
    expect 8 "could not be started again if they stop: indirect.service" -- provision adopt --back --yes
    refuse_manual_start no
    write_application new Requires=holdfast.service
    expect 8 "later start it beside etcd: new.service" -- provision adopt --back --yes
    inside sh -c 'systemctl disable --quiet new && rm /etc/systemd/system/new.service && systemctl daemon-reload'

    break_etcd 3.7
    expect 9 "was rolled back" -- provision adopt --back --yes
    repair_etcd 3.7
    expect_applications_run
    without_restarts expect 0 "runs etcd 3.7" -- provision adopt --back --yes
    expect 0 "written by etcd" -- holdfast get before
    [ -z "$(ls -A "$TREE/etc/systemd/system.control")" ] || fail "files of the stand-in are left"
}
