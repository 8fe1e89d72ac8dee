# shellcheck shell=bash
# The scenarios of deploy/chains about a running cluster: mistakes in its file, and everyday operations.

chain operations \
    obstacles_to_the_package_are_named \
    "status_meets_a_host_that_hangs obstacles_to_the_package_are_named" \
    "operations_need_no_login obstacles_to_the_package_are_named" \
    "mistakes_do_not_hurt_the_cluster obstacles_to_the_package_are_named" \
    "status_gives_up_on_the_host_that_hangs status_meets_a_host_that_hangs" \
    "teardown_with_a_host_down_saves_every_write obstacles_to_the_package_are_named" \
    "removed_hosts_keep_no_secrets_of_the_bucket teardown_with_a_host_down_saves_every_write" \
    "teardown_of_a_single_member_saves_every_write removed_hosts_keep_no_secrets_of_the_bucket"

# deploy_with_line CODE WORDS LINE: deploys with one more setting for all hosts, and removes it from the file again.
deploy_with_line() {
    edit "1i $3"
    operate "$1" "$2" "provision deploy cluster.toml"
    edit 1d
}

obstacles_to_the_package_are_named() {
    write_file_with_encrypted_bucket
    on db-2 mount -t tmpfs -o noexec tmpfs /var/cache
    operate 1 "without noexec" "provision deploy cluster.toml"
    on db-2 umount /var/cache

    # Takes the lock as apt does. The structure is that of fcntl(2), for a write lock of the whole file.
    on db-3 systemd-run --quiet --unit=other-apt perl -MFcntl -e \
        'open(F, ">/var/lib/dpkg/lock-frontend") and fcntl(F, F_SETLK, my $lock = pack("s x62", F_WRLCK)) and sleep'
    wait_for lock-frontend db-3 lslocks --raw
    operate 0 "db-3: Waiting for perl to release the lock of dpkg" "set -o pipefail; provision deploy cluster.toml 2>&1 |
        while read -r line; do
            echo \"\$line\"
            [[ \$line != *'lock of dpkg'* ]] || ssh -n ${BY_NAME[2]} sudo systemctl stop other-apt
        done"

    rm "$CLIENT_PKI/client.crt"
    operate 0 "Issued new client certificates" "provision deploy cluster.toml"
    start_writer_as_root
}

mistakes_do_not_hurt_the_cluster() {
    deploy_with_line 8 "MAX_CONCURRENT_STREAMS" 'server.flags.max-concurrent-streams = "1,000"'
    deploy_with_line 8 "did you mean" 'server.flags.watch-progres-notify-interval = "5s"'
    deploy_with_line 8 "an address of db-1" "listen.metrics = [\"http://$NETWORK.1:2381\"]"
    deploy_with_line 7 "were rolled back" 'server.flags.client-crl-file = "/etc/passwd"'
    wait_for "3 of 3 voting members are healthy" db-1 provision members
    # The failed run is recorded, because other hosts may have taken its file.
    operate 8 "provision deploy cluster.toml --allow undo:2" "provision deploy cluster.toml"
    operate 0 "is healthy" "provision deploy cluster.toml --allow undo:2"
    operate 8 "--accept-cluster" "sed 's/^token = .*/token = \"staging\"/' cluster.toml >staging.toml && provision deploy staging.toml"
    operate 8 "this file is for staging" "provision teardown staging.toml --confirm staging"
    operate 8 "this file is for staging" "provision pki issue --cluster staging.toml --out staging --role client --common-name root"
    cp "$HOME_DIR/cluster.toml" "$WORK/before-rename.toml"
    edit 's/^token = .*/token = "renamed"/'
    operate 8 "the file renames the cluster" "provision deploy cluster.toml"
    cp "$WORK/before-rename.toml" "$HOME_DIR/cluster.toml"

    on db-2 systemd-run --quiet --unit=other-run flock /run/provision/run.lock sleep infinity
    wait_for held db-2 sh -c 'flock -n /run/provision/run.lock true || echo held'
    operate 5 "another run" "provision deploy cluster.toml --wait 1s"
    operate 0 "In sync" "provision deploy cluster.toml --plan"
    on db-2 systemctl stop other-run

    on db-3 systemctl stop ssh
    operate 1 "--skip" "provision deploy cluster.toml"
    operate 0 "Skipped: db-3" "provision deploy cluster.toml --skip db-3"
    operate 0 "db-3" "cat cluster.secrets/client/client.env"
    operate 0 "db-3: it responds, but sshd does not listen" "provision pki issue --cluster cluster.toml --out db-9 db-9.$DOMAIN $NETWORK.9"
    operate 0 "" "cd db-9 && ls ca.crt {server,peer,client}.{crt,key}"
    on db-3 systemctl start ssh
}

# status has a fixed time limit, so other scenarios run while it waits.
status_meets_a_host_that_hangs() {
    # This provision also differs from that of the package, which gives deploy a reason to install.
    on db-3 sh -c 'cd /usr/bin && mv provision provision.real && printf "%s\n" "$@" >provision && chmod 755 provision' sh \
        '#!/bin/sh' '[ "$1" != status ] || { touch /run/hung; exec sleep infinity; }' 'exec provision.real "$@"'
    expect 0 "" db-3 apt-mark hold holdfast
    operate 8 "db-3: the package holdfast is on hold" "provision deploy cluster.toml --plan"
    expect 0 "" db-3 apt-mark unhold holdfast
    operate 6 "db-3: a command did not finish within 120 s" "provision status --cluster cluster.toml" &
    HUNG_STATUS=$!
    wait_for hung db-3 ls /run
    on db-3 mv /usr/bin/provision.real /usr/bin/provision
}

status_gives_up_on_the_host_that_hangs() {
    wait "$HUNG_STATUS" || fail "status did not give up on a host that hangs"
}

operations_need_no_login() {
    local leader
    require curl curl
    curl --silent --fail --noproxy '*' --output /dev/null "http://$(address db-2):2381/metrics" || fail "no metrics"
    operate 0 "3 of 3 members serving" "provision status --cluster cluster.toml"
    operate 0 "3 of 3 voting members" "provision members --cluster cluster.toml"
    operate 0 "=== db-3" "provision check --cluster=cluster.toml"
    said "Summary: succeeded on db-1, db-2, db-3."
    operate 0 'storage.quota = "' "provision size --cluster cluster.toml --growth 2x"
    said "Observed for"
    [[ $OUTPUT != *"A host:"* && $OUTPUT != *"On that host"* ]] || fail "size has not measured every host: $OUTPUT"
    operate 0 "db-3" "provision defrag --cluster cluster.toml --now"
    operate 0 '"made":4' "provision --json pki renew --all --cluster cluster.toml"
    operate 0 "days left" "provision pki status --cluster cluster.toml"
    operate 0 "Summary: succeeded on db-1, db-2, db-3." "provision backup drill --cluster cluster.toml"
    leader=$(leader_name)
    operate 0 "restarted" "provision restart --cluster cluster.toml"
    [ "$(grep -c "Pausing for 1 s" <<<"$OUTPUT")" = 2 ] || fail "the pauses are not just between the members: $OUTPUT"
    [ "$(grep '^===' <<<"$OUTPUT" | tail -n 1)" = "=== $leader" ] || fail "$leader was not last: $OUTPUT"

    on db-2 sh -c 'flock /var/lib/provision/maintenance/lock sleep 3 & sleep 1; systemctl start holdfast-backup; wait'
    expect 0 "saved" db-2 journalctl -u holdfast-backup
}
