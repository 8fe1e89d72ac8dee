# shellcheck shell=bash
# The scenarios of deploy/chains in which a cluster is created, changed, upgraded, grown and shrunk while a client writes.
# Some runs are interrupted at random times (TEST_SEED).

chain members \
    creation_resumes_after_interruptions \
    "setting_and_version_roll_leader_last creation_resumes_after_interruptions" \
    "signer_restarts_with_a_replaced_binary setting_and_version_roll_leader_last" \
    "signer_ignores_an_invalid_edit creation_resumes_after_interruptions" \
    "manual_change_is_not_overwritten creation_resumes_after_interruptions" \
    "cluster_grows_despite_interruptions creation_resumes_after_interruptions" \
    "removal_needs_flag cluster_grows_despite_interruptions" \
    "teardown_without_a_bucket_can_be_repeated removal_needs_flag"

creation_resumes_after_interruptions() {
    local round
    write_file_with_names
    for ((round = 0; round < ${INTERRUPTIONS:-1}; round++)); do
        interrupt 5
    done
    interrupt 1 '^changed +start '
    # The run may have finished, or recorded that on some hosts.
    if [ "$(grep -l unfinished "$WORK"/db-*/var/lib/provision/deployments.json | wc -l)" = 3 ]; then
        operate 0 "Next: provision deploy cluster.toml" "! provision status --cluster cluster.toml"
    fi
    deploy_and_start_writer
    expect 0 "1 backup " db-1 provision backup list
}

setting_and_version_roll_leader_last() {
    local leader node sum
    set_quota 1GiB
    edit 's/^quota = .*/&\nsnapshot_count = 20000/'
    leader=$(leader_name)
    operate 0 "is healthy" "provision deploy cluster.toml"
    [[ "$(grep '^changed' <<<"$OUTPUT" | tail -n 1)" == *"$leader: apply"* ]] || fail "$leader was not last: $OUTPUT"

    dpkg-deb --raw-extract "$HOME_DIR"/holdfast_*.deb "$WORK/next"
    mv "$WORK/next/usr/bin/holdfast" "$WORK/next-server"
    printf '#!/bin/sh\n[ "$1" != --version ] || exec echo "holdfast Version: 9.9.9"\nexit 1\n' >"$WORK/broken-server"
    use_package broken
    operate 7 "was rolled back" "provision deploy cluster.toml --trial 2s"
    operate 8 "Nothing was changed" "provision deploy cluster.toml"
    for node in "${NODES[@]}"; do
        expect 0 "etcd Version" "$node" holdfast --version
    done

    echo >>"$WORK/next-server"
    sum=$(md5sum <"$WORK/next-server" | cut -c -32)
    use_package next
    interrupt 3
    operate 0 "healthy" "provision deploy cluster.toml"
    for node in "${NODES[@]}"; do
        expect 0 "of the quota of 1" "$node" provision status
        expect 0 "$sum" "$node" sh -c 'md5sum "/proc/$(systemctl show --property=MainPID --value holdfast)/exe"'
        expect 0 "$sum" "$node" md5sum /usr/bin/holdfast
    done
}

signer_restarts_with_a_replaced_binary() {
    signer_is_current
    # The state after an installation that was interrupted before the package's scripts ran.
    on db-1 sh -c 'cp -p /usr/bin/provision /usr/bin/provision.new && mv /usr/bin/provision.new /usr/bin/provision'
    operate 4 "db-1: apply" "provision deploy cluster.toml --plan"
    operate 0 "is healthy" "provision deploy cluster.toml"
    signer_is_current
}

signer_ignores_an_invalid_edit() {
    local file=/etc/holdfast/provision.d/invalid.toml
    signer_is_current
    on db-1 sh -c "mkdir -p -m 0755 ${file%/*} && echo 'unknown_key = 1' >$file"
    on db-1 systemctl restart holdfast-pki
    signer_is_current
    expect 3 "unknown_key" db-1 provision status
    on db-1 rm "$file"
    wait_for "holdfast-pki.service: active, enabled"$'\n' db-1 provision status
}

manual_change_is_not_overwritten() {
    on db-2 sh -c 'mkdir -p /etc/holdfast/provision.d && echo "backup.jitter = \"7m\"" >/etc/holdfast/provision.d/site.toml'
    expect 0 "" db-2 provision apply
    operate 8 'db-2: backup.jitter is "7m" in /etc/holdfast/provision.d/site.toml' "provision deploy cluster.toml"
    edit 's/^name = "db-2"/&\nbackup.jitter = "7m"/'
    operate 0 "is healthy" "provision deploy cluster.toml"
    expect 0 'jitter = "7m"' db-2 cat /etc/holdfast/provision.toml
    on db-3 sh -c 'echo "# mine" >>/etc/holdfast/cluster.env'
    operate 8 "db-3: /etc/holdfast/cluster.env was edited by hand" "provision deploy cluster.toml"
    operate 0 "is healthy" "provision deploy cluster.toml --overwrite-drift"
}

cluster_grows_despite_interruptions() {
    local round
    reinstall db-4 db-5
    NODES+=(db-4 db-5)
    add_host db-4
    add_host db-5
    for ((round = 0; round < ${INTERRUPTIONS:-1}; round++)); do
        interrupt 5
    done
    operate 0 "https://db-5.$DOMAIN:2379" "provision deploy cluster.toml"
    expect 0 "5 of 5 voting members are healthy" db-5 provision members
}

removal_needs_flag() {
    kill_container db-5
    delete_host db-4
    delete_host db-5
    NODES=(db-1 db-2 db-3)
    operate 8 "--remove db-4" "provision deploy cluster.toml --remove db-5"
    operate 0 "is healthy" "provision deploy cluster.toml --remove db-4 --remove db-5"
    expect 0 "3 of 3 voting members are healthy" db-1 provision members
    kill_container db-4
}
