# shellcheck shell=bash
# The scenarios of deploy/chains in which db-1 begins as a single host, as in docs/guides/hosts.md, with addresses instead
# of DNS names. The operator's machine also runs the application web, with its files in /srv/web.

chain single \
    single_host_serves_an_application \
    "refusals_of_an_application_are_named single_host_serves_an_application" \
    "second_application_and_archive_are_added single_host_serves_an_application" \
    "harmful_changes_are_refused_on_the_host second_application_and_archive_are_added" \
    "consent_allows_only_the_named_loss second_application_and_archive_are_added" \
    "tls_is_turned_off_and_on_again second_application_and_archive_are_added" \
    "harmful_changes_are_refused_by_deploy second_application_and_archive_are_added" \
    "single_host_grows_to_three single_host_serves_an_application"

HOST_FILE=/etc/holdfast/provision.toml

# Changes as sed scripts, which fit both the host's file and the cluster's file.
NO_TLS='/^\[\[clients/,+2d; s/cluster-ca/off/; s/https:/http:/; s/^\[listen\]/&\naccept_unauthenticated = true/'
NO_ARCHIVE='s/^enabled = true/enabled = false/'
SHORTER_RETENTION='$a [backup.retention]\ndaily = 1'
MISSING_ADDRESS="s/0.0.0.0:2379/$NETWORK.77:2379/"
# Each change, followed by the words of its refusal.
HARMFUL_CHANGES=(
    "$NO_TLS|no user could log in"
    "$NO_ARCHIVE|--allow disable:backup.archive"
    "$NO_ARCHIVE; s/backup.archive/backup/|--allow disable:backup.enabled"
    "$SHORTER_RETENTION|--allow disable:backup.retention"
    's/0.0.0.0:2379/127.0.0.1:2379/|--allow disable:listen.client'
    's/^name = "batch"/name = "other"/|--allow revoke:batch'
    '/"\/web\/"/s/^write/read/|--allow revoke:web'
)

single_host_serves_an_application() {
    local before
    NODES=(db-1)
    install -m 0755 "$ETCD_DIR/etcdctl" "$WORK/operator/usr/bin/etcdctl"
    install_package db-1
    printf '%s\n' "preflight.skip = $(skipped_checks)" '[[clients]]' 'name = "web"' 'write = ["/web/"]' >"$WORK/db-1$HOST_FILE"
    expect 0 "Clients connect to https://$NETWORK.1:2379"$'\nApplications have their files in /etc/holdfast/clients/web' \
        db-1 provision bootstrap
    cp -r "$WORK/db-1/etc/holdfast/clients/web" "$WORK/operator/srv"
    on operator chown -R nobody: /srv/web
    operate 0 ".timer renews it" "provision pki renew-client /srv/web --install"
    WEB_TIMER=$(grep -o 'holdfast-client-renew-[^.]*' <<<"$OUTPUT")

    web_has_only_its_prefix
    with_files /srv/web 0 OK "ETCDCTL_ENDPOINTS=https://$NETWORK.1:2379 etcdctl put /web/by-address 1"
    operate 1 "" "etcdctl get /web/a --endpoints https://$NETWORK.1:2379 --cacert /srv/web/ca.crt"
    web_is_renewed
    with_files /srv/web 0 OK "setpriv --reuid=nobody --regid=nogroup --clear-groups etcdctl put /web/as-user 1"

    before=$(fingerprint)
    expect 0 "Nothing changed" db-1 provision bootstrap
    hosts_are_unchanged "$before"
    expect 0 "nothing to do" db-1 provision plan
    expect 0 "in sync" db-1 provision status
}

refusals_of_an_application_are_named() {
    expect 0 "web was denied" db-1 provision status
    expect 0 "user=web call=Range range=/other/a" db-1 journalctl --unit holdfast --grep "denied a request"

    on operator systemd-run --quiet --unit=denied bash -c \
        '. /srv/web/client.env; while sleep 1; do holdfast put /web-v2/a 1; done'
    wait_for "the application web keeps being denied" db-1 provision status
    expect 6 "Put /web-v2/a" db-1 provision status
    on operator systemctl stop denied
    wait_for Healthy db-1 provision status
}

web_has_only_its_prefix() {
    with_files /srv/web 0 OK "etcdctl put /web/a mine"
    with_files /srv/web 0 mine "etcdctl get --prefix /web/"
    with_files /srv/web 1 "permission denied" "etcdctl get /other/a"
    with_files /srv/web 1 "permission denied" "etcdctl put /other/a 1"
}

web_is_renewed() {
    cp "$WORK/operator/srv/web/client.crt" "$WORK/former.crt"
    operate 0 "is valid until" "provision pki renew-client /srv/web --now"
    ! cmp -s "$WORK/former.crt" "$WORK/operator/srv/web/client.crt" || fail "web has its former certificate"
    with_files /srv/web 0 OK "etcdctl put /web/renewed 1"
}

# hosts_are_unchanged FINGERPRINT: apart from the operator's file, the results of the timers and the archiver, and the
# record of a refused reload.
hosts_are_unchanged() {
    local changes
    changes=$(diff <(echo "$1") <(fingerprint) | grep '^[<>]' |
        grep -vE "$HOST_FILE |/provision/maintenance/|\.prom |/provision/failed-reload\.json ") || true
    [ -z "$changes" ] || fail "a host was changed:"$'\n'"$changes"
}

second_application_and_archive_are_added() {
    # [listen] and [tls] repeat the values that [[clients]] implies, as an imported file does.
    cat >>"$WORK/db-1$HOST_FILE" <<'CONFIG'
[[clients]]
name = "batch"
write = ["/batch/"]
[backup.archive]
enabled = true
[listen]
client = ["https://0.0.0.0:2379"]
[tls]
mode = "cluster-ca"
[rolling]
pause = "1s"
CONFIG
    cp "$WORK/db-1$HOST_FILE" "$WORK/good.toml"
    expect 4 batch db-1 provision plan
    expect 0 "" db-1 provision apply
    cp -r "$WORK/db-1/etc/holdfast/clients/batch" "$WORK/operator/srv"
    operate 0 "is valid until" "provision pki renew-client /srv/batch"
    with_files /srv/batch 0 OK "etcdctl put /batch/a 1"
    wait_for_state active db-1 holdfast-archive
}

# change_host_file SED-SCRIPT
change_host_file() {
    sed "$1" "$WORK/good.toml" >"$WORK/db-1$HOST_FILE"
}

# host_refuses CODE WORDS SED-SCRIPT
host_refuses() {
    local before command
    before=$(fingerprint)
    change_host_file "$3"
    for command in plan apply bootstrap reload; do
        expect "$1" "$2" db-1 provision "$command"
    done
    expect 1 "" db-1 systemctl reload holdfast
    hosts_are_unchanged "$before"
}

harmful_changes_are_refused_on_the_host() {
    local change
    host_refuses 8 "is empty or missing" d
    host_refuses 4 "$NETWORK.77, which is no address of this host" "$MISSING_ADDRESS"
    for change in "${HARMFUL_CHANGES[@]}"; do
        host_refuses 8 "${change#*|}" "${change%|*}"
    done

    change_host_file ''
    expect 0 "nothing to do" db-1 provision plan
    with_files /srv/web 0 OK "etcdctl put /web/a 2"
    with_files /srv/batch 0 OK "etcdctl put /batch/a 2"
}

consent_allows_only_the_named_loss() {
    change_host_file "$NO_ARCHIVE; /batch/s/^write/read/"
    expect 8 "--allow revoke:batch" db-1 provision apply --allow disable:backup.archive
    expect 0 "" db-1 systemctl is-active holdfast-archive

    # A server that does not respond cannot end the access.
    expect 0 "" db-1 systemctl kill --kill-who=main --signal=STOP holdfast
    expect 8 "does not respond" db-1 provision apply --allow disable:backup.archive --allow revoke:batch
    expect 0 "" db-1 systemctl kill --kill-who=main --signal=CONT holdfast

    expect 0 "" db-1 provision apply --allow disable:backup.archive --allow revoke:batch
    wait_for_state inactive db-1 holdfast-archive
    with_files /srv/batch 1 "permission denied" "etcdctl put /batch/a 3"

    change_host_file "$SHORTER_RETENTION"
    expect 0 "" db-1 provision bootstrap --allow disable:backup.retention
    with_files /srv/batch 0 OK "etcdctl put /batch/a 3"
    change_host_file ''
    expect 0 "" db-1 systemctl reload holdfast
    expect 0 "nothing to do" db-1 provision plan
}

tls_is_turned_off_and_on_again() {
    expect 0 "" db-1 holdfast auth disable
    host_refuses 8 "--allow disable:tls.mode" "$NO_TLS"
    expect 0 "" db-1 provision apply --allow disable:tls.mode --allow revoke:web --allow revoke:batch
    operate 0 "" "etcdctl get /web/a --endpoints http://$NETWORK.1:2379 --command-timeout=${STATE_SECONDS}s"

    change_host_file ''
    expect 0 "" db-1 provision apply

    # The files from before the revocation stay invalid.
    with_files /srv/web 1 "permission denied" "etcdctl get /web/a"
    cp -r "$WORK/db-1/etc/holdfast/clients/web" "$WORK/operator/srv"
    operate 0 "is valid until" "provision pki renew-client /srv/web"
    web_has_only_its_prefix
    web_is_renewed
}

import_single_host() {
    operate 0 "" "provision init-config --import --hosts ${BY_ADDRESS[0]} >cluster.toml"
}

# The first deploy changes a setting of the host's own file only with --overwrite-drift, which is no consent to a loss.
harmful_changes_are_refused_by_deploy() {
    local before change
    import_single_host
    cp "$HOME_DIR/cluster.toml" "$WORK/imported.toml"
    before=$(fingerprint)
    for change in "${HARMFUL_CHANGES[@]}" "$MISSING_ADDRESS|$NETWORK.77, which is no address of this host"; do
        sed "${change%|*}" "$WORK/imported.toml" >"$HOME_DIR/cluster.toml"
        operate 8 "${change#*|}" "provision deploy cluster.toml --overwrite-drift"
        hosts_are_unchanged "$before"
    done

    : >"$HOME_DIR/cluster.toml"
    operate 3 "no host is listed" "provision deploy cluster.toml"
}

single_host_grows_to_three() {
    local node
    import_single_host
    start_writer_with /srv/web /web/load/
    wait_for_writes
    add_host db-2 "$(address db-2)"
    add_host db-3 "$(address db-3)"
    operate 0 "is healthy" "provision deploy cluster.toml"
    NODES=(db-1 db-2 db-3)
    expect 0 "3 of 3 voting members are healthy" db-3 provision members
    finish_writes
    web_has_only_its_prefix

    run_timer operator "$WEB_TIMER"
    for node in "${NODES[@]}"; do
        operate 0 "$(address "$node"):2379" "grep ENDPOINTS /srv/web/client.env"
        with_files /srv/web 0 mine "ETCDCTL_ENDPOINTS=https://$(address "$node"):2379 etcdctl get /web/a"
    done
    web_is_renewed
    operate 0 "In sync" "provision deploy cluster.toml --plan"
}
