# shellcheck shell=bash
# The scenarios of deploy/chains in which hosts lose their data, go back in time, or return. The plain losses of one, two
# and all hosts are rows of incidents/table.

chain returns \
    cluster_with_archive_serves_a_writer \
    "member_with_a_rolled_back_disk_is_recovered cluster_with_archive_serves_a_writer" \
    "running_cluster_is_rolled_back cluster_with_archive_serves_a_writer" \
    "former_members_return_as_a_second_cluster cluster_with_archive_serves_a_writer" \
    "reinstalled_host_joins_while_another_is_missing cluster_with_archive_serves_a_writer"

# follow_status WORDS [DIR]: the diagnosis must have the words. Its command runs on a terminal, and may ask one question.
follow_status() {
    local command
    operate 6 "$1" "cd ${2:-.} && provision status --cluster cluster.toml"
    command=$(sed -n 's/^Next[^:]*: //p' <<<"$OUTPUT")
    operate 0 "is healthy" "cd ${2:-.} && echo $CLUSTER_NAME | NO_COLOR=1 script --quiet --return --command '$command 2>stderr' /dev/null || { cat stderr; false; }"
    [ "$(grep -o "Type the cluster's name" "$HOME_DIR/${2:-.}/stderr" | wc -l)" -le 1 ] || fail "$command asked twice"
}

# wait_until_archived NODE: waits until the archive has the writes so far.
wait_until_archived() {
    local second
    second=$(date +%s)
    STATE_SECONDS=$COMMAND_SECONDS wait_for archived "$1" sh -c \
        "[ \$(date +%s -d \"\$(provision status | sed -n 's/.* to \(.*\) can be restored/\1/p')\") -gt $second ] && echo archived"
}

cluster_with_archive_serves_a_writer() {
    write_file_with_bucket /etc/holdfast/s3.keys
    edit 's/^remote = .*/&\narchive = { interval = "2s" }/'
    deploy_and_start_writer
    CLUSTER_NAME=$(cluster_name)
    wait_for_writes
}

running_cluster_is_rolled_back() {
    local second
    finish_writes
    expect 0 OK db-2 holdfast put state good
    sleep 1
    second=$(date +%s)
    expect 0 OK db-2 holdfast put state bad
    wait_for revision db-1 sh -c "provision restore --at @$second --plan; [ \$? = 4 ]"
    operate 8 "cannot be restored" "provision deploy cluster.toml --restore '3 days ago' --confirm $CLUSTER_NAME"
    operate 3 "--restore @$second --confirm $CLUSTER_NAME" "provision deploy cluster.toml --restore @$second"
    said "db-2: the restore undoes"
    expect 0 bad db-3 holdfast get state
    operate 0 "is restored" "provision deploy cluster.toml --restore @$second --confirm $CLUSTER_NAME"
    expect 0 good db-3 holdfast get state
    operate 0 '"changed":0' "provision deploy cluster.toml --json"

    sed -i 's/= secret/= wrong/' "$HOME_DIR/s3.keys"
    operate 8 "s3.keys would replace the hosts' credentials" "provision deploy cluster.toml"
    operate 6 "db-3: its backups cannot reach the bucket" "provision deploy cluster.toml --allow disable:backup.remote.credentials"
    sed -i 's/= wrong/= secret/' "$HOME_DIR/s3.keys"
    operate 0 "" "provision deploy cluster.toml"
}

former_members_return_as_a_second_cluster() {
    local recover="provision recover --cluster cluster.toml --confirm $CLUSTER_NAME"
    finish_writes

    # The recovery waits until the archive's next segment is overdue, which takes a minute longer if the cluster was idle.
    expect 0 OK db-1 holdfast put side common
    wait_until_archived db-1
    expect 0 "" db-2 systemctl stop ssh holdfast
    expect 0 "" db-3 systemctl stop ssh holdfast
    wait_for "db-2 and db-3 cannot be observed" operator sh -c 'provision status --cluster /root/cluster.toml; true'
    operate 8 "cannot be observed" "$recover"

    kill_container db-2
    kill_container db-3
    # Like a host that has rebooted, and waits for a quorum.
    expect 0 "" db-1 systemctl restart --no-block holdfast
    operate 7 "Still missing: db-2, db-3" "$recover"
    expect 0 OK db-1 holdfast put side recovered
    boot_without_quorum db-2
    boot_all db-3
    wait_for OK db-2 holdfast put side former
    operate 6 "two clusters are serving" "provision members --cluster cluster.toml"
    expect 0 "two clusters are serving" db-3 provision greet
    operate 6 "provision recover --cluster cluster.toml" "provision status --cluster cluster.toml"
    operate 8 "there are two histories" "$recover"
    operate 0 "is healthy" "$(sed -n 's/^hint: to keep cluster [0-9a-f]* on db-1, [^:]*: //p' <<<"$OUTPUT")"
    said "holdfast undo --from-snapshot"
    expect 0 recovered db-3 holdfast get side
}

reinstalled_host_joins_while_another_is_missing() {
    local recover="provision recover --cluster cluster.toml --confirm $CLUSTER_NAME"
    finish_writes
    discard db-1
    reinstall db-3
    operate 7 "Still missing: db-1" "$recover"
    expect 0 "2 of 2 voting members are healthy" db-3 provision members
    reinstall db-1
    operate 0 "is healthy" "$recover"
}

# A disk that was rolled back has intact files, so a start is not enough.
member_with_a_rolled_back_disk_is_recovered() {
    expect 0 "nothing to recover" db-3 provision recover
    expect 0 "" db-3 sh -c 'systemctl stop holdfast && cp -a /var/lib/holdfast/member /root && systemctl start holdfast'
    expect 0 OK db-3 holdfast put after-the-copy x
    lead_from db-1
    expect 0 "" db-3 sh -c 'systemctl stop holdfast && rm -r /var/lib/holdfast/member && mv /root/member /var/lib/holdfast'
    expect 1 "" db-3 systemctl start holdfast
    follow_status "db-3 has damaged data"
}
