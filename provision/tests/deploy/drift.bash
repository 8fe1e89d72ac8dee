# shellcheck shell=bash
# The scenarios of deploy/chains about what a plan foresees, and about the drift that it finds.

chain drift \
    plan_of_new_hosts_writes_nothing_and_names_what_it_leaves_out \
    "strict_plan_names_each_drift_and_its_remedy plan_of_new_hosts_writes_nothing_and_names_what_it_leaves_out" \
    "strict_plan_has_one_code_for_what_a_deployment_refuses plan_of_new_hosts_writes_nothing_and_names_what_it_leaves_out" \
    "drop_in_of_a_package_and_a_reboot_are_no_drift plan_of_new_hosts_writes_nothing_and_names_what_it_leaves_out" \
    "plan_refuses_what_the_deployment_refuses plan_of_new_hosts_writes_nothing_and_names_what_it_leaves_out" \
    "plan_refuses_a_version_that_was_rolled_back plan_of_new_hosts_writes_nothing_and_names_what_it_leaves_out" \
    "quota_in_force_blocks_neither_a_change_nor_a_repair plan_of_new_hosts_writes_nothing_and_names_what_it_leaves_out"

PLAN="provision deploy cluster.toml --plan"
UNITS=/etc/systemd/system

# is_refused_alike CODE WORDS [FLAG...]: the plan and the deployment have the same verdict, and change nothing.
is_refused_alike() {
    local before
    before=$(fingerprint)
    operate "$1" "$2" "$PLAN ${*:3}"
    operate "$1" "$2" "provision deploy cluster.toml ${*:3}"
    said "Nothing was changed"
    [ "$before" = "$(fingerprint)" ] || fail "a refused run changed a host"
}

# set_key LINE: replaces the line of the last call.
set_key() {
    edit -e '/ # set_key$/d' -e "1a $1 # set_key"
}

# remove_drift: runs the remedies that the JSON result names. A pending step may come from the drift itself.
remove_drift() {
    local host command
    operate 4 '"in_sync":false' "$PLAN --strict --json"
    while read -r -u 3 host command; do
        expect 0 "" "$host" sh -c "$command"
    done 3< <(grep '^{"result"' <<<"$OUTPUT" | jq -r '.result.drift[] | select(.kind != "pending" and .kind != "refusal") |
        .host as $host | .remedy[] | .command | select(. and .[0] != "provision") | "\($host) \(@sh)"')
}

plan_of_new_hosts_writes_nothing_and_names_what_it_leaves_out() {
    local before
    write_file_with_names
    edit 's/{ name = "disk.commit_p99", reason = "container" }, //'
    printf '\n[[clients]]\nname = "web"\nwrite = ["/web/"]\n' >>"$HOME_DIR/cluster.toml"
    before=$(fingerprint)
    operate 4 "left to the deployment, because the disk probe writes: disk.commit_p99" "$PLAN"
    [ "$before" = "$(fingerprint)" ] || fail "the plan changed a host"
    expect 1 "" db-1 test -e /var/lib/provision/preflight

    edit 's/^skip = \[/&{ name = "disk.commit_p99", reason = "container" }, /'
    operate 0 "is healthy" "provision deploy cluster.toml"
    operate 0 "In sync" "$PLAN --strict"
}

plan_refuses_what_the_deployment_refuses() {
    cp "$HOME_DIR"/{cluster,good}.toml
    edit 's/^\[preflight\]/&\nrequire = ["disk.scheduler"]/'
    is_refused_alike 2 "db-3: check disk.scheduler is not determined"
    cp "$HOME_DIR"/{good,cluster}.toml

    set_quota 4096GiB
    is_refused_alike 2 "db-1: check mem.total"
    said "db-1: check disk.free"
    cp "$HOME_DIR"/{good,cluster}.toml

    # With this profile the check only warns, so only the command on the host would notice, after other hosts have restarted.
    set_key 'profile = "dev"'
    edit 's|^\[deploy\]|[listen]\nmetrics = ["http://0.0.0.0:22"]\n\n&|'
    is_refused_alike 3 "db-3: port 22 is taken"
    cp "$HOME_DIR"/{good,cluster}.toml

    set_key 'timing.election = "2s"'
    expect 0 "" db-3 systemctl stop holdfast
    is_refused_alike 8 "the skipped member db-3 is not a healthy voter" --skip db-3
    cp "$HOME_DIR"/{good,cluster}.toml
    operate 4 "db-3: it is skipped, so its state is unknown" "$PLAN --strict --skip db-3"
    operate 0 "db-3: start the member" "provision deploy cluster.toml"
}

plan_refuses_a_version_that_was_rolled_back() {
    local hash
    cp "$HOME_DIR"/{cluster,good}.toml
    dpkg-deb --raw-extract "$HOME_DIR"/holdfast_*.deb "$WORK/next"
    mv "$WORK/next/usr/bin/holdfast" "$WORK/next-server"
    echo >>"$WORK/next-server"
    use_package next
    hash=$(sha256sum <"$WORK/next-server")
    expect 0 OK db-1 holdfast put "/provision/upgrade/failed/${hash%% *}" '{}'
    operate 8 "--again" "$PLAN"
    operate 4 "restart with version" "$PLAN --again"
    cp "$HOME_DIR"/{good,cluster}.toml
}

quota_in_force_blocks_neither_a_change_nor_a_repair() {
    local skips='{ name = "mem.total", reason = "a" }, { name = "disk.free", reason = "b" }, { name = "quota", reason = "c" }, '
    set_quota 4096GiB
    edit "s/^skip = \[/&$skips/"
    operate 0 "is healthy" "provision deploy cluster.toml"

    # The former list would undo the last deployment.
    edit "s/$skips/{ name = \"sys.virt\", reason = \"container\" }, /"
    set_key 'log.level = "warn"'
    reinstall db-3
    operate 4 "db-3: join as a learner" "$PLAN"
    operate 0 "is healthy" "provision deploy cluster.toml"
}

strict_plan_names_each_drift_and_its_remedy() {
    on db-1 sh -ec "systemctl disable --quiet --now holdfast-backup.timer
        touch /etc/holdfast/defrag.disabled
        holdfast user add extra:password
        holdfast user grant-role extra root
        holdfast role add readers"
    write_lines db-2 $UNITS/holdfast-defrag.timer.d/own.conf '[Timer]' 'OnCalendar=Mon 12:00'
    on db-2 sh -ec "mkdir /run/systemd/system/service.d; echo '[Service]' >/run/systemd/system/service.d/all.conf; systemctl daemon-reload"
    expect 0 "" db-3 systemctl stop holdfast-pki

    # A deployment would leave all of these alone.
    operate 0 "Nothing to deploy, but see the drift above" "$PLAN"
    operate 0 '"in_sync":false' "$PLAN --json"

    on db-3 sh -ec "systemctl stop holdfast-check.timer; systemctl mask --quiet --runtime holdfast-backup.service"
    operate 4 "db-1: holdfast-backup.timer is not enabled" "$PLAN --strict"
    said "db-1: /etc/holdfast/defrag.disabled turns"
    said "the user extra is not in the file"
    said "the role readers is not in the file"
    said "db-2: the drop-in $UNITS/holdfast-defrag.timer.d/own.conf"
    said "db-2: the drop-in /run/systemd/system/service.d/all.conf"
    said "then: provision restart"
    said "db-3: holdfast-pki.service is not running"
    said "db-3: holdfast-check.timer is not running"
    said "db-3: /run/systemd/system/holdfast-backup.service masks"
    remove_drift
    operate 0 "In sync" "$PLAN --strict"
}

strict_plan_has_one_code_for_what_a_deployment_refuses() {
    echo '# mine' >>"$WORK/db-1$UNITS/holdfast-check.service"
    write_lines db-2 /etc/holdfast/provision.d/own.toml 'log.level = "debug"'
    operate 8 "--overwrite-drift" "$PLAN"
    operate 4 "db-1: $UNITS/holdfast-check.service was edited by hand" "$PLAN --strict"
    said 'db-2: log.level is "debug" in /etc/holdfast/provision.d/own.toml'
    [[ $OUTPUT != *"--strict --overwrite-drift"* ]] || fail "a remedy is only another plan: $OUTPUT"
    operate 0 "is healthy" "provision deploy cluster.toml --overwrite-drift"

    expect 0 "" db-1 holdfast user grant-role web root
    expect 0 "" db-1 holdfast auth disable
    operate 4 "authentication is off" "$PLAN --strict"
    said "revoke root from web"
    operate 0 "enable authentication" "provision deploy cluster.toml --allow revoke:web"
    operate 0 "In sync" "$PLAN --strict"
}

drop_in_of_a_package_and_a_reboot_are_no_drift() {
    local drop_in=/usr/lib/systemd/system/service.d/site.conf
    write_lines db-2 /root/site$drop_in '[Unit]' 'Documentation=https://site.test/'
    write_lines db-2 /root/site/DEBIAN/control 'Package: site' 'Version: 1' 'Architecture: all' 'Maintainer: site' 'Description: site'
    expect 0 "" db-2 sh -c 'dpkg-deb --build /root/site && dpkg --install /root/site.deb'
    power_off db-2
    wait_until_stopped db-2
    boot_all db-2
    wait_for "3 of 3 voting members are healthy" db-2 provision members
    operate 0 "In sync" "$PLAN --strict"

    echo '# mine' >>"$WORK/db-2$drop_in"
    operate 4 "db-2: the drop-in $drop_in of the package site was edited" "$PLAN --strict"
    expect 0 "" db-2 sh -c 'dpkg --purge site && systemctl daemon-reload'
}
