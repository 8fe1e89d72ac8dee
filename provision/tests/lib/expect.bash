# Checks the output of commands on the hosts, and waits for states; sourced by container.bash.

PASSED=0

fail() {
    echo "FAIL: $*" >&2
    local node
    for node in "${!LEADER[@]}"; do
        echo "--- $node" >&2
        on "$node" journalctl --no-pager -o cat -n 30 -u 'holdfast*' >&2 || true
    done
    exit 1
}

ok() {
    echo "ok: $*"
    PASSED=$((PASSED + 1))
}

# expect CODE WORDS NODE COMMAND: runs the command there, and checks its exit code and output.
expect() {
    local code=$1 words=$2 node=${3/#--/container} output status=0
    shift 3
    output=$(on "$node" "$@" 2>&1) || status=$?
    [ "$status" = "$code" ] || fail "$node: $* ended with $status instead of $code:"$'\n'"$output"
    [[ "$output" == *"$words"* ]] || fail "$node: $* did not say '$words':"$'\n'"$output"
    ok "$node: $* ended with $code${words:+ and said '$words'}"
}

# expect_response WORDS NODE NAME REQUEST [SETTINGS]: sends a request as a command with a cluster's file would. The last two are JSON.
expect_response() {
    local envelope="{\"command_line\":[\"provision\"],\"request\":$4,\"settings\":${5:-\"Edited\"}}"
    expect 0 "$1" "$2" sh -c 'printf %s "$1" | provision request "$(provision --version | sed "s/.* //; s/+.*//")" "$0"' "$3" "$envelope"
}

# expect_refusal_without_data NODE: nothing creates a store on a host that has lost its own, and each refusal
# names the way back.
expect_refusal_without_data() {
    expect 1 "" "$1" systemctl start holdfast.service
    expect 0 "ExecMainStatus=3" "$1" systemctl show --property=ExecMainStatus holdfast.service
    expect 0 failed "$1" systemctl is-failed holdfast.service
    wait_for "If it is lost: provision recover" "$1" journalctl --no-pager -o cat -n 20 -u holdfast.service
    expect 6 "provision recover" "$1" provision status
    expect 8 "provision recover" "$1" provision bootstrap
    expect 1 "" "$1" test -e /var/lib/holdfast/member/snap/db
}

# wait_for_state STATE NODE UNIT
wait_for_state() {
    # Including the key, because `inactive` contains `active`.
    wait_for "ActiveState=$1" "$2" systemctl show --property=ActiveState "$3"
}

# wait_for WORDS NODE COMMAND: repeats the command, with backoff, until its output contains the words.
# shellcheck disable=SC2034 # `on` reads COMMAND_SECONDS.
wait_for() {
    local words=$1 node=${2/#--/container} deadline=$((SECONDS + STATE_SECONDS)) COMMAND_SECONDS=$STATE_SECONDS
    local tenths=0 step=1 tenths_max=9
    shift 2

    # A run of provision costs ten times the CPU time of other commands.
    [[ $1 != provision && $* != *"provision status"* ]] || step=5 tenths_max=20

    until [[ "$(on "$node" "$@" 2>&1 || true)" == *"$words"* ]]; do
        [ "$SECONDS" -lt "$deadline" ] || fail "$node: $* never said '$words': $(on "$node" "$@" 2>&1 || true)"
        tenths=$((tenths < tenths_max ? tenths + step : tenths))
        sleep "$((tenths / 10)).$((tenths % 10))"
    done
    ok "$node: $* says '$words'"
}

# wait_until COMMAND...
wait_until() {
    local deadline=$((SECONDS + STATE_SECONDS))
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || fail "this never held: $*"
        sleep 0.2
    done
}

# matches TEXT PATTERNS: extended regular expressions that ignore case, joined by " & ". All must match, except those
# after a "!".
matches() {
    local pattern
    while read -r pattern; do
        if [[ $pattern == '!'* ]]; then
            ! grep -qiE -- "${pattern#!}" <<<"$1" || return 1
        else
            grep -qiE -- "$pattern" <<<"$1" || return 1
        fi
    done <<<"${2// & /$'\n'}"
}

# request NODE PATH JSON [PORT]: a POST to the JSON gateway of a member, with bash only.
request() {
    on "$1" bash -c 'exec 3<>"/dev/tcp/127.0.0.1/$3"
        printf "POST %s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %s\r\nConnection: close\r\n\r\n%s" "$1" "${#2}" "$2" >&3
        cat <&3' bash "$2" "$3" "${4:-2379}"
}

# Whether provision has set the member up with TLS. Its gateway then takes no user from a certificate.
has_tls() {
    on "$1" grep -qs https:// /etc/holdfast-client.env
}

# put NODE KEY VALUE: as root on that host. A member without TLS may be etcd, on a host without our tools.
put() {
    set -- "${1/#--/container}" "$2" "$3"
    if has_tls "$1"; then
        on "$1" holdfast put "$2" "$3" >/dev/null
    else
        [[ "$(request "$1" /v3/kv/put '{"key":"'"$(printf '%s' "$2" | base64)"'","value":"'"$(printf '%s' "$3" | base64)"'"}')" == *revision* ]]
    fi || fail "$1 accepted no put"
    ok "put $2 through $1"
}

# get NODE KEY VALUE
get() {
    set -- "${1/#--/container}" "$2" "$3"
    if has_tls "$1"; then
        [ "$(on "$1" holdfast get --print-value-only "$2")" = "$3" ]
    else
        [[ "$(request "$1" /v3/kv/range '{"key":"'"$(printf '%s' "$2" | base64)"'"}')" == *"$(printf '%s' "$3" | base64)"* ]]
    fi || fail "$1 does not have $2"
    ok "$1 has $2"
}
