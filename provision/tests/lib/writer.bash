# The writer, which puts a new key twice a second, and the checks of its writes; sourced by cluster.bash.
#
# A key is WRITER_PREFIX, the second of the write, a slash and a counter. The writer lists each key in $WORK/acknowledged
# or $WORK/writer.failed, and its errors in $WORK/writer.errors. Files control it, so that a subshell can do that too.

WRITER=
WRITER_PREFIX=/load/

# start_writer [COMMAND...]: the command gets each key as its last argument, and writes it.
# shellcheck disable=SC2120 # Most tests use the default.
start_writer() {
    stop_writer
    rm -f "$WORK"/writer.*
    touch "$WORK"/{acknowledged,writer.{runs,failed,errors}}
    write_until_stopped "${@:-write_through_next_member}" &
    WRITER=$!
}

write_until_stopped() {
    local number key silent

    # A read with a timeout pauses without starting a process.
    mkfifo "$WORK/writer.silent"
    exec {silent}<>"$WORK/writer.silent"

    for ((number = 0; ; number++)); do
        key=$WRITER_PREFIX$EPOCHSECONDS/$number
        if [ -e "$WORK/writer.pause" ]; then
            : >"$WORK/writer.paused"
        elif "$@" "$key" >/dev/null 2>>"$WORK/writer.errors"; then
            echo "$key" >>"$WORK/acknowledged"
        else
            echo "$key" >>"$WORK/writer.failed"
        fi
        read -r -t 0.5 -u "$silent" _ || true
        [ -e "$WORK/writer.runs" ] || break
    done
}

# write_through_next_member KEY: uses each member in turn, so that both sides of a split get writes.
write_through_next_member() {
    REQUEST_SECONDS=2 client "${NODES[${1##*/} % ${#NODES[@]}]}" put "$1" x
}

# write_through_members COUNT KEY: that many members must accept the write.
write_through_members() {
    local node missing=$1
    for node in "${NODES[@]}"; do
        if client "$node" put "$2" x && [ $((--missing)) = 0 ]; then
            return 0
        fi
    done
    return 1
}

stop_writer() {
    rm -f "$WORK/writer.runs"
    [ -z "$WRITER" ] || wait "$WRITER" || true
    WRITER=
}

pause_writer() {
    touch "$WORK/writer.pause"
    wait_until test -e "$WORK/writer.paused"
}

resume_writer() {
    rm "$WORK"/writer.pause{,d}
}

has_acknowledged() {
    local keys
    mapfile -t keys <"$WORK/acknowledged"
    [ "${#keys[@]}" -ge "$1" ]
}

# wait_for_writes [COUNT]
# shellcheck disable=SC2120 # Most tests use the default.
wait_for_writes() {
    wait_until has_acknowledged $(($(wc -l <"$WORK/acknowledged") + ${1:-2}))
}

# ---- Checks

# lost_writes [LIST...]: prints the keys of these files that standard input lacks; by default, of $WORK/acknowledged.
# shellcheck disable=SC2120 # Most tests use the default.
lost_writes() {
    sort -u | comm -13 - <(sort -u "${@:-$WORK/acknowledged}")
}

# expect_all_writes [CLIENT]: every member has the writes that were acknowledged so far. The writer may continue.
# shellcheck disable=SC2120 # Most tests use the default.
expect_all_writes() {
    local node keys lost count
    cp "$WORK/acknowledged" "$WORK/expected-writes"
    count=$(wc -l <"$WORK/expected-writes")
    [ "$count" -gt 0 ] || fail "no write was acknowledged: $(tail "$WORK/writer.errors")"

    for node in "${NODES[@]}"; do
        keys=$("${1:-client}" "$node" get --prefix --keys-only "$WRITER_PREFIX") || fail "$node serves no client"
        lost=$(lost_writes "$WORK/expected-writes" <<<"$keys")
        [ -z "$lost" ] || fail "$node lacks $(wc -l <<<"$lost") of $count acknowledged writes, first ${lost%%$'\n'*}"
    done
    ok "every member has the $count acknowledged writes"
}

# local_client NODE ARGUMENT...: like client, but as root on that host, so it needs no files from outside.
local_client() {
    on "$1" holdfast "${@:2}"
}

# finish_writes: if the writer runs, stops it, and checks that every member has its writes.
finish_writes() {
    [ -n "$WRITER" ] || return 0
    stop_writer
    expect_all_writes local_client
    sort "$WORK/writer.errors" | uniq -c
}

# finish_writes_without_a_failure: stops the writer, all of whose writes must have been acknowledged.
finish_writes_without_a_failure() {
    stop_writer
    [ ! -s "$WORK/writer.failed" ] || fail "a write failed: $(tail "$WORK/writer.errors")"
    ok "no write has failed meanwhile"
}
