# shellcheck shell=bash
# The scenarios of deploy/chains that compare the whole output of each command with a file in snapshots/.
# UPDATE_GOLDEN=1 writes those files instead.

chain journeys \
    journey_creates_cluster \
    "journey_changes_cluster journey_creates_cluster" \
    "journey_replaces_ca journey_changes_cluster" \
    "journey_recovers_cluster journey_replaces_ca"

# record CODE COMMAND-LINE: adds the command to the transcript. Progress and the warnings about this machine are left out,
# and so are the rows that depend on when the archiver has run.
record() {
    operate "$1" "" "$2"
    {
        echo "\$ $2"
        grep -vE '^(\.\.\. |warn +check |db-[0-9]  the |warn +restore .* undoes |Undo: )' <<<"$OUTPUT" |
            sed -E 's/(port 22|cannot be read): [A-Za-z ]+/\1/'
    } | mask_output >>"$WORK/transcript"
    printf '[exit code %s]\n\n' "$1" >>"$WORK/transcript"
}

# matches_snapshot NAME: compares the transcript, and begins a new one.
matches_snapshot() {
    local snapshot
    snapshot=$(dirname "$0")/snapshots/$1.txt
    [ -z "${UPDATE_GOLDEN:-}" ] || install -D -m 0644 "$WORK/transcript" "$snapshot"
    diff --unified "$snapshot" "$WORK/transcript" || fail "the output differs from $snapshot"
    rm "$WORK/transcript"
    ok "the snapshot $1 is current"
}

# The order of the steps depends on the leader.
lead_from() {
    local id
    [ "$(leader_name)" != "$1" ] || return 0
    id=$(on db-1 holdfast member list | sed -n "s/^\([0-9a-f]*\), started, $1,.*/\1/p")
    expect 0 "" db-1 holdfast move-leader "$id"
}

journey_creates_cluster() {
    write_file_with_bucket credential:s3
    edit 's/^token = .*/token = "prod-1"/'
    printf '\n[[clients]]\nname = "web"\nwrite = ["/web/"]\n' >>"$HOME_DIR/cluster.toml"
    record 4 "provision deploy cluster.toml --plan"
    record 0 "provision deploy cluster.toml"
    record 0 "provision deploy cluster.toml"
    record 0 "provision pki issue --cluster cluster.toml --out issued --role client --common-name root"
    matches_snapshot create
}

journey_changes_cluster() {
    lead_from db-1
    set_quota 1GiB
    record 4 "provision deploy cluster.toml --plan"
    record 0 "provision deploy cluster.toml"
    cp "$HOME_DIR/cluster.toml" "$HOME_DIR/whole.toml"
    delete_host db-3
    record 8 "provision deploy cluster.toml"
    mv "$HOME_DIR/whole.toml" "$HOME_DIR/cluster.toml"
    lead_from db-1
    reinstall db-3
    record 0 "provision deploy cluster.toml"
    matches_snapshot change
}

journey_replaces_ca() {
    record 7 "provision pki rotate-ca --cluster cluster.toml"
    record 0 "provision pki rotate-ca --cluster cluster.toml"
    matches_snapshot rotate-ca
}

journey_recovers_cluster() {
    expect 0 OK db-1 holdfast put precious kept
    operate 0 "compared its hash" "provision backup create --cluster cluster.toml --out saved.db"
    expect 0 OK db-1 holdfast put precious later
    record 3 "provision deploy cluster.toml --restore saved.db"
    record 0 "provision deploy cluster.toml --restore saved.db --confirm prod-1"
    expect 0 kept db-3 holdfast get precious

    operate 8 "has a leader" "provision recover --force-new-cluster --cluster cluster.toml --confirm prod-1"
    expect 0 "" db-3 systemctl stop holdfast
    wait_for OK db-2 holdfast put precious newest
    discard db-1
    record 7 "provision recover --force-new-cluster --cluster cluster.toml --confirm prod-1"
    expect 0 newest db-3 holdfast get precious
    reinstall db-1
    record 0 "provision deploy cluster.toml"
    expect 0 "3 of 3 voting members are healthy" db-1 provision members

    lead_from db-1
    record 0 "provision teardown cluster.toml --confirm prod-1"
    matches_snapshot recover
}
