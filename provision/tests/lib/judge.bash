# Reads the verdict of `provision status`, and follows its advice as a person would; sourced by operator.bash.
#
# A view is a host, or `operator` for `status --cluster`. WHOLE_VIEW is the one that sees all members.

WHOLE_VIEW=operator
# A recovery of three hosts is the longest advised command.
ADVICE_SECONDS=${ADVICE_SECONDS:-300}

# read_status VIEW: runs `status` on that host, or with --cluster on the operator's machine.
# shellcheck disable=SC2034 # EXIT_CODE is for the callers.
read_status() {
    local command=(provision status)
    [ "$1" != operator ] || command=(env --chdir=/root provision status --cluster cluster.toml)
    VIEW=$1 EXIT_CODE=0
    OUTPUT=$(on "$VIEW" "${command[@]}" 2>"$WORK/status.stderr") || EXIT_CODE=$?
    HEADLINE=$(sed '/^\.\.\. /d' <<<"$OUTPUT" | sed -n 1p)
    ADVICE=$(sed '/^\.\.\. /d' <<<"$OUTPUT" | sed -n '2{/^Next/p}')
    OUTPUT+=$'\n'$(<"$WORK/status.stderr")
}

print_status() {
    echo "$VIEW> $HEADLINE"
    [ -z "$ADVICE" ] || echo "$VIEW> $ADVICE"
}

headline_matches() {
    matches "$HEADLINE" "$1"
}

# wait_for_status VIEW SECONDS CONDITION...
wait_for_status() {
    local deadline=$((SECONDS + $2))
    read_status "$1"
    until "${@:3}" || [ "$SECONDS" -ge "$deadline" ]; do
        sleep 2
        read_status "$1"
    done
    print_status
    "${@:3}"
}

# wait_for_headline VIEW PATTERNS SECONDS
wait_for_headline() {
    wait_for_status "$1" "$3" headline_matches "$2"
}

wait_until_healthy() {
    wait_for_headline "$WHOLE_VIEW" ^Healthy: "$STATE_SECONDS" || fail "the hosts are not healthy:"$'\n'"$OUTPUT"
}

# ---- Advice

# shellcheck disable=SC2034 # ACTION is for the callers.
# Splits "Next[, on HOSTS][, after you ACTION][, NOTE]: COMMAND" into RUN_ON, ACTION and COMMAND.
parse_advice() {
    local form='^Next(, on (db-[0-9]((, | and )db-[0-9])*))?(, ([^:]*(:[^ ][^:]*)*))?: (.+)$'
    [[ $ADVICE =~ $form ]] || fail "status names no command:"$'\n'"$OUTPUT"
    COMMAND=${BASH_REMATCH[8]}
    ACTION=$(sed -n 's/.*after you //p' <<<"${BASH_REMATCH[6]}")
    mapfile -t RUN_ON < <(grep -oE 'db-[0-9]|operator' <<<"${BASH_REMATCH[2]:-$VIEW}")
}

# Runs COMMAND on all hosts in RUN_ON at once, because a start waits for a quorum. It gets a terminal, and the consent to
# one question. The output and the exit code are in $WORK/NODE.advised.
# shellcheck disable=SC2034 # `on` reads COMMAND_SECONDS.
follow_advice() {
    local node pids=() answer=$CLUSTER_NAME COMMAND_SECONDS=$ADVICE_SECONDS
    [[ $COMMAND != "provision replace"* ]] || answer=y
    for node in "${RUN_ON[@]}"; do
        [ -n "${LEADER[$node]:-}" ] || fail "the advice is for $node, which is down"
        on "$node" sh -c 'cd /root && set -a && { [ ! -e /etc/sudo.env ] || . /etc/sudo.env; }
            echo "$0" | NO_COLOR=1 SYSTEMD_PAGER=cat script --quiet --return --command "$1" /dev/null
            echo "exit code $?"; cat stderr' "$answer" "{ $COMMAND; } 2>stderr" >"$WORK/$node.advised" 2>&1 &
        pids+=($!)
    done
    wait "${pids[@]}" || true

    for node in "${RUN_ON[@]}"; do
        echo "$node\$ $COMMAND"
        sed 's/\r$//; s/^/    /' "$WORK/$node.advised"
    done
}

# advice_ended_with CODE: on each host in RUN_ON.
advice_ended_with() {
    local node
    for node in "${RUN_ON[@]}"; do
        grep -q "^exit code $1" "$WORK/$node.advised" || return 1
    done
}

advice_asked_twice() {
    local node
    for node in "${RUN_ON[@]}"; do
        [ "$(grep -o "Type the cluster's name" "$WORK/$node.advised" | wc -l)" -le 1 ] || return 0
    done
    return 1
}
