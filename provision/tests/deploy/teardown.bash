# Scenarios of deploy/chains: hosts and whole clusters leave.

# last_backup_has_all_writes: stops the writer, and looks for its keys in the newest backup of any host.
last_backup_has_all_writes() {
    local newest lost
    stop_writer
    newest=$(find "$WORK"/db-*/var/backups/holdfast -maxdepth 1 -name 'holdfast-*' -printf '%f %p\n' | sort | tail -n 1)
    lost=$(grep -aoE '/load/[0-9]+/[0-9]+' "${newest#* }/snapshot.db" | lost_writes)
    [ -z "$lost" ] || fail "the last backup lacks acknowledged keys: $lost"
    compgen -G "$WORK/operator/srv/s3/backups/*/${newest%% *}/SHA256SUMS" >/dev/null || fail "the bucket lacks $newest"
    ok "the last backup has the $(wc -l <"$WORK/acknowledged") acknowledged writes"
}

write_file_with_encrypted_bucket() {
    local recipient
    write_file_with_bucket /etc/holdfast/s3.keys
    operate 0 "" "provision backup keygen --out backup.key"
    recipient=$(grep -o 'age1[a-z0-9]*' <<<"$OUTPUT")
    edit "/^remote = /s|encrypt_to = \\[]|identity = \"credential:key\", encrypt_to = [\"$recipient\"]|"
    edit 's/^\[deploy\]/&\nbackup_identity = "backup.key"/'
}

teardown_with_a_host_down_saves_every_write() {
    local teardown
    CLUSTER_NAME=$(cluster_name)
    teardown="provision teardown --cluster cluster.toml --confirm $CLUSTER_NAME"
    wait_for_writes

    # Members that the operator cannot reach would keep acknowledging writes.
    in_network operator ip route add unreachable "$(address db-3)"
    operate 8 "db-3 serves clients" "$teardown"
    in_network operator ip route add unreachable "$(address db-2)"
    operate 8 "could still form a quorum" "$teardown --no-backup"
    in_network operator ip route del unreachable "$(address db-2)"
    in_network operator ip route del unreachable "$(address db-3)"

    # The hosts now have the only copy of the decryption key.
    rm "$HOME_DIR/backup.key"
    kill_container db-3
    operate 7 "db-3 could not be stopped" "$teardown"
    said "made a last backup"
    said "/etc/credstore/key stay"
    last_backup_has_all_writes
    expect 0 "" db-1 test ! -e /etc/holdfast/s3.keys -a -s /etc/credstore/key

    # The host returns. Its boot does not finish, because its member waits for a quorum.
    boot_without_quorum db-3
    wait_for uid= operator ssh "admin@db-3.$DOMAIN" id
    on operator mv /srv/s3/backups /srv/s3/away
    operate 7 "NoSuchBucket" "$teardown"
    on operator mv /srv/s3/away /srv/s3/backups

    # The lock keeps the run at its backup until it is killed.
    on db-1 systemd-run --quiet --unit=busy flock /var/lib/provision/maintenance/lock sleep infinity
    on operator systemd-run --quiet --collect --unit=teardown --working-directory=/root sh -c "exec $teardown"
    wait_for_state active db-1 holdfast-fenced
    on operator systemctl kill --signal=KILL teardown
    wait_for_state inactive db-1 holdfast-fenced
    on db-1 systemctl stop busy

    operate 0 "made a last backup" "$teardown"
    last_backup_has_all_writes
    expect 0 "" db-2 test ! -e /etc/holdfast/pki/authority/ca.key -a ! -e /var/lib/holdfast/ca-copy.json
    operate 0 "is healthy" "provision deploy cluster.toml"
    said "db-3: start the member"
    wait_for "is valid until" db-2 provision pki renew --all
}

removed_hosts_keep_no_secrets_of_the_bucket() {
    delete_host db-2
    delete_host db-3
    # shellcheck disable=SC2034 # The functions of deploy/chains read it.
    NODES=(db-1)
    operate 0 "db-3: deleted /etc/holdfast/s3.keys" "provision deploy cluster.toml --remove db-2 --remove db-3"
    expect 0 "" db-3 test ! -e /etc/holdfast/s3.keys -a ! -e /etc/credstore/key
}

teardown_of_a_single_member_saves_every_write() {
    start_writer_as_root
    wait_for_writes
    operate 0 "made a last backup" "provision teardown cluster.toml --confirm $CLUSTER_NAME"
    last_backup_has_all_writes

    cp "$WORK/db-1/etc/credstore/key" "$HOME_DIR/backup.key"
    reinstall db-1
    operate 0 "is restored" "provision deploy cluster.toml --restore latest"
    expect_all_writes local_client
}

teardown_without_a_bucket_can_be_repeated() {
    local name
    finish_writes
    name=$(cluster_name)
    operate 0 "made a last backup" "provision teardown cluster.toml --confirm $name"
    operate 6 "the server is stopped on db-1, db-2 and db-3" "provision status --cluster cluster.toml"
    operate 0 "made a last backup" "provision teardown cluster.toml --confirm $name"
}
