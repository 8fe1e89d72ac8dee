# shellcheck shell=bash
# The scenarios of deploy/chains in which two operators and a CI job share a cluster. The first operator works in
# the home directory, the colleague in colleague/, and the job in a new job/ each time.

chain team \
    colleague_and_job_need_only_the_file \
    "stale_file_takes_nothing_away colleague_and_job_need_only_the_file" \
    "rebuilt_host_gets_the_secrets_of_the_bucket_from_another stale_file_takes_nothing_away" \
    "lost_ca_is_replaced_while_the_cluster_serves stale_file_takes_nothing_away" \
    "advice_for_a_damaged_member_works stale_file_takes_nothing_away" \
    "total_loss_brings_back_the_data_and_the_current_ca lost_ca_is_replaced_while_the_cluster_serves" \
    "restore_that_a_colleague_has_finished_is_not_repeated total_loss_brings_back_the_data_and_the_current_ca" \
    "revocation_outlives_all_hosts_and_an_earlier_backup total_loss_brings_back_the_data_and_the_current_ca"

# check_out DIR [FILE...]: a fresh checkout, which has the first operator's cluster.toml and no secrets.
check_out() {
    local directory=$HOME_DIR/$1
    rm -rf "$directory"
    (cd "$HOME_DIR" && install -D -t "$directory" cluster.toml "${@:2}")
}

colleague_and_job_need_only_the_file() {
    deploy_with_bucket credential:s3
    install -m 0755 "$ETCD_DIR/etcdctl" "$WORK/operator/usr/bin/etcdctl"
    check_out colleague
    operate 0 "" "cd colleague && provision deploy cluster.toml && . cluster.secrets/client/client.env && holdfast get hello"
    cmp "$HOME_DIR"/{.,colleague}/cluster.secrets/ca.key || fail "the colleague has no copy of the CA"

    printf '\n[[clients]]\nname = "web"\nwrite = ["/web/"]\n' >>"$HOME_DIR/colleague/cluster.toml"
    check_out job
    cp "$HOME_DIR"/{colleague,job}/cluster.toml
    operate 0 "add the user web" "cd job && provision deploy cluster.toml --no-credentials"
    operate 0 "" "cd colleague && provision deploy cluster.toml && cp -r cluster.secrets/clients/web /srv"
    with_files /srv/web 0 OK "holdfast put /web/a 1"
    operate 0 "Last deployed by root@operator" "provision status --cluster cluster.toml"
}

stale_file_takes_nothing_away() {
    operate 8 "--allow revoke:web" "provision deploy cluster.toml --plan"
    operate 8 "--allow revoke:web" "provision deploy cluster.toml"
    with_files /srv/web 0 OK "holdfast put /web/a 2"
    cp "$HOME_DIR"/{colleague,.}/cluster.toml

    check_out job
    printf '\n[[clients]]\nname = "former"\nread = ["/web/"]\n' >>"$HOME_DIR/job/cluster.toml"
    operate 0 "add the user former" "provision deploy --cluster job/cluster.toml"
    operate 0 "delete the user former" "provision deploy cluster.toml --allow revoke:former"
    operate 8 "--allow readmit:former" "provision deploy job/cluster.toml"

    check_out job
    sed -i '/^remote = /d;/^backup_credentials/d' "$HOME_DIR/job/cluster.toml"
    operate 8 "--allow disable:backup.remote" "provision deploy job/cluster.toml"
    operate 0 "In sync" "provision deploy cluster.toml --plan"
}

# With the credentials in a file. The row one_host_lost of incidents/table has them in systemd's store.
rebuilt_host_gets_the_secrets_of_the_bucket_from_another() {
    local file=/etc/holdfast/s3.keys
    edit "s|credential:s3|$file|"
    operate 0 "is healthy" "provision deploy cluster.toml"

    reinstall db-3
    check_out job
    operate 0 "is healthy" "cd job && provision deploy cluster.toml --no-credentials"
    expect 0 "640 root holdfast" db-3 stat -c '%a %U %G' "$file"
    cmp "$HOME_DIR/s3.keys" "$WORK/db-3$file" || fail "the host has other credentials"

    edit "s|$file|credential:s3|"
    operate 0 "is healthy" "provision deploy cluster.toml --allow undo:5"
}

lost_ca_is_replaced_while_the_cluster_serves() {
    local rotate="provision pki rotate-ca --cluster cluster.toml"
    rm "$HOME_DIR/cluster.secrets/ca.key"
    rm "$WORK"/db-?/{etc/holdfast/pki/authority/ca.key,var/lib/holdfast/ca-copy.json}
    reinstall db-1
    operate 8 "$rotate" "provision deploy cluster.toml"
    operate 0 "" "systemd-run --quiet --unit=web bash -c '. /srv/web/client.env; etcdctl watch --rev=2 --prefix /web/ >/root/seen'"
    wait_for /web/a operator cat /root/seen

    operate 7 "Paused" "$rotate"
    operate 7 "web still uses the old CA, from $(address operator)" "$rotate"
    with_files /srv/web 0 OK "holdfast put /web/old-files 1"
    operate 0 "" "systemctl stop web && mv /srv/web /srv/old && cp -r cluster.secrets/clients/web /srv"
    with_files /srv/web 0 OK "holdfast put /web/new-files 1"
    operate 0 "The CA and all keys are replaced" "$rotate"
    operate 0 "is healthy" "provision deploy cluster.toml"
    expect 0 "3 of 3 voting members are healthy" db-1 provision members
    with_files /srv/web 0 OK "holdfast put /web/afterwards 1"
    operate 0 "is valid until" "provision pki renew-client /srv/web --now"
    require curl curl
    ! is_accepted "$WORK/operator/srv/old/client" db-2 2379 || fail "the old CA still works"
}

advice_for_a_damaged_member_works() {
    local replace="provision recover --cluster cluster.toml" no_repair=/run/systemd/system/holdfast-repair.service.d
    on db-3 sh -c "mkdir $no_repair && printf '[Unit]\nConditionPathExists=!/\n' >$no_repair/off.conf"
    # All pages but the meta pages, because any few of them may be free.
    on db-3 sh -c 'systemctl daemon-reload; systemctl stop holdfast
        db=/var/lib/holdfast/member/snap/db
        head -c $(($(stat -c %s $db) - 8192)) /dev/zero | tr "\0" x | dd of=$db bs=4096 seek=2 conv=notrunc status=none'
    expect 1 "" db-3 systemctl start holdfast
    operate 6 "$replace" "provision status --cluster cluster.toml"
    operate 8 "$replace" "provision deploy cluster.toml"
    operate 0 "is healthy" "$replace --confirm $CLUSTER_NAME"
    on db-3 sh -c "rm -r $no_repair && systemctl daemon-reload"
}

# The colleague still has the key of the CA that was replaced.
total_loss_brings_back_the_data_and_the_current_ca() {
    local restore="provision deploy cluster.toml --restore latest"
    expect 0 OK db-2 holdfast put precious kept
    finish_writes
    expect 0 "" "$(leader_name)" systemctl stop holdfast-archive
    reinstall "${NODES[@]}"

    check_out job s3.keys "$(basename "$HOME_DIR"/holdfast_*.deb)"
    operate 8 "provision recover --cluster cluster.toml" "cd job && provision deploy cluster.toml"
    said "--recreate=$CLUSTER_NAME"
    operate 8 "--recreate=$CLUSTER_NAME" "cd job && provision deploy cluster.toml --recreate"
    operate 8 "--allow new-ca:$CLUSTER_NAME" "cd job && $restore"
    operate 8 "--allow new-ca:$CLUSTER_NAME" "cp s3.keys holdfast_*.deb colleague && cd colleague && $restore"
    expect 2 "" db-1 ls /usr/bin/holdfast

    # The job gets the key from the vault. Its run is killed once the data is restored, and a client writes.
    install -D -m 0600 -t "$HOME_DIR/job/cluster.secrets" "$HOME_DIR/cluster.secrets/ca.key"
    kill_once_restored /root/job "$restore"
    wait_for OK db-1 holdfast put since-the-restore kept
    operate 0 "has already restored this" "$restore"
    expect 0 kept db-3 holdfast get precious
    expect 0 kept db-3 holdfast get since-the-restore
    with_files /srv/web 0 OK "holdfast put /web/restored 1"
    expect 0 "3 of 3 voting members are healthy" db-2 provision members
    expect_all_writes local_client
}

restore_that_a_colleague_has_finished_is_not_repeated() {
    local restore="provision deploy cluster.toml --restore latest --confirm $CLUSTER_NAME"
    kill_once_restored /root "$restore"
    operate 0 "finished an earlier run: restore latest" "cd job && provision deploy cluster.toml"
    operate 8 "$restore --again" "$restore"
    operate 4 "start a cluster of one" "$restore --again --plan"
}

revocation_outlives_all_hosts_and_an_earlier_backup() {
    operate 0 "" ". cluster.secrets/client/client.env && ETCDCTL_ENDPOINTS=\${ETCDCTL_ENDPOINTS%%,*} holdfast snapshot save earlier.db"
    with_files /srv/web 0 OK "holdfast put /web/leaked 1"
    check_out colleague
    sed -i '/^\[\[clients\]\]$/,$d' "$HOME_DIR/colleague/cluster.toml"
    operate 0 "delete the user web" "cd colleague && provision deploy cluster.toml --allow revoke:web"
    # The revocation starts a backup, whose meta.json is uploaded last.
    wait_for uploaded operator sh -c 'for snapshot in $(grep -rl provision-revoked:web --include=snapshot.db /srv/s3); do
        [ ! -e "${snapshot%/*}/meta.json" ] || echo uploaded; done'
    reinstall "${NODES[@]}"

    # The job has the vault's key, and a file that lists the application again.
    check_out job s3.keys "$(basename "$HOME_DIR"/holdfast_*.deb)"
    install -D -m 0600 -t "$HOME_DIR/job/cluster.secrets" "$HOME_DIR/cluster.secrets/ca.key"
    operate 0 "" "cd job && provision deploy cluster.toml --restore ../earlier.db"
    with_files /srv/web 1 "permission denied" "holdfast get /web/a"
    with_files /root/job/cluster.secrets/clients/web 0 OK "holdfast put /web/a 3"
}

# kill_once_restored DIR COMMAND
kill_once_restored() {
    rm -f "$HOME_DIR/deploy.out"
    on operator systemd-run --quiet --collect --unit=deploy --working-directory="$1" \
        sh -c "exec $2 >/root/deploy.out 2>&1"
    STATE_SECONDS=$COMMAND_SECONDS wait_for "continue with: $2" operator cat /root/deploy.out
    on operator systemctl kill --signal=KILL deploy
}
