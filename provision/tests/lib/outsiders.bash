# Checks that outsiders learn neither the value nor the name of a key on a host, to be sourced after container.bash.
#
# The outsiders are a stranger, with no certificate and with that of another CA; the local account nobody; the holder of the
# host's certificate for monitoring; and each revoked application. They try every socket on which our programs listen, with
# all methods of the .proto files. The local account also reads what files and systemd show it.

# It is in the names and values of the planted keys, but in no request, so that an echo does not count.
CANARY=goldfinch
# The prefix of the applications that get revoked. A request for all keys would be denied to them in any case.
SHARED_PREFIX=/shop/
# A budget and the host metrics name prefixes. These lines fit both a host's file and a cluster's.
# shellcheck disable=SC2034 # for the tests
CANARY_SETTINGS=(
    "storage.budgets = { \"/$CANARY/\" = \"1MiB\" }"
    'alerts.textfile_dir = "/var/lib/prometheus/node-exporter"'
)
PAGES=(/ /metrics /health '/livez?verbose' '/readyz?verbose' /version /debug/vars /debug/pprof/ /debug/requests /status
    '/v2/keys?recursive=true' /members /members/hashkv /raft/probing /holdfast/{hash,revision,times})
NOBODY=(setpriv --reuid=65534 --regid=65534 --clear-groups)
# Streams and locks do not end by themselves.
STREAM_SECONDS=3

# plant_canaries NODE
plant_canaries() {
    local lease
    lease=$(on "$1" holdfast lease grant 86400 | cut -d ' ' -f 2)
    CANARY_LEASE=$((16#$lease))
    expect 0 OK "$1" holdfast put --lease "$lease" "$SHARED_PREFIX$CANARY-leased" "$CANARY"
    expect 0 OK "$1" holdfast put "$SHARED_PREFIX$CANARY" "$CANARY"
    expect 0 OK "$1" holdfast put "/$CANARY/key" "$CANARY"
}

# exhaust_budget NODE: the server, `status` and the metrics then have a busy prefix to report.
exhaust_budget() {
    expect 0 "database space exceeded" "$1" sh -c \
        'for key in $(seq 20); do yes "$0" | head -c 200000 | holdfast put "/$0/$key" || break; done' "$CANARY"
}

# keep_application NODE NAME DIR: copies an application's files before it is revoked. They must work now.
keep_application() {
    local copy=$WORK/outsiders/$2
    install -d -m 0755 "$WORK/outsiders"
    cp --recursive --dereference "$3" "$copy"
    [ "$(in_network "$1" "$HOLDFAST" --endpoints https://127.0.0.1:2379 --cacert "$copy/ca.crt" --cert "$copy/client.crt" \
        --key "$copy/client.key" get --print-value-only "$SHARED_PREFIX$CANARY")" = "$CANARY" ] || fail "$2 cannot read its keys"
    ok "$2 reads its keys before it is revoked"
}

# expect_closed NODE...
expect_closed() {
    local node leaks
    for node in "${@/#--/container}"; do
        expect 0 "$CANARY" "$node" holdfast get --print-value-only "$SHARED_PREFIX$CANARY"
        leaks=$(find_leaks "$node")
        [ -z "$leaks" ] || fail "$node leaks keys:"$'\n'"$leaks"
        grep -qsa application/grpc "$WORK"/probe/responses/monitoring,* || fail "no port of $node has accepted a certificate"
        ok "outsiders find no key at $(listening_sockets "$node" | xargs), or in the files of $node"
    done
}

# expect_leaks NODE PATTERN...: the control. Each pattern matches a line of find_leaks.
expect_leaks() {
    local node=${1/#--/container} deadline=$((SECONDS + STATE_SECONDS)) leaks='' pattern
    for pattern in "${@:2}"; do
        # The metrics of prefixes appear only after a scan, and a stream may be cut off before its first message.
        until grep -qE "$pattern" <<<"$leaks"; do
            [ "$SECONDS" -lt "$deadline" ] || fail "$node has no leak that matches $pattern:"$'\n'"$leaks"
            leaks+=$(find_leaks "$node")$'\n'
        done
        ok "the probe finds the leak $pattern on $node"
    done
}

# find_leaks NODE: prints OUTSIDER,SOCKET,PROTOCOL,REQUEST for each response with a canary, and nobody,file,PATH for such a file.
find_leaks() {
    local node=$1 socket directory pids=() pid
    prepare_probe "$node"
    for socket in $(listening_sockets "$node"); do
        visit "$node" nobody "$socket" &
        pids+=($!)
        for directory in "$WORK"/probe/certificates/*; do
            visit "$node" "${directory##*/}" "$socket" &
            pids+=($!)
        done

        # Only the tests with a bridge have other hosts. This script's own namespace is one of them.
        if [[ -n ${BRIDGE:-} && $socket == *:* && $socket != 127.* && $socket != '[::1]'* ]]; then
            visit "$node" stranger "$(address "$node"):${socket##*:}" &
            pids+=($!)
        fi
    done
    read_as_nobody "$node"
    for pid in "${pids[@]}"; do
        wait "$pid" || echo "a visit has failed"
    done
    env --chdir="$WORK/probe/responses" grep -rlaFf ../patterns || [ $? = 1 ]
}

# listening_sockets NODE: ADDRESS:PORT, a path, or an abstract name with its @.
listening_sockets() {
    in_network "$1" ss --no-header --listening --numeric --processes --tcp --unix |
        awk '/users:.*"(holdfast|provision)/ && $2 == "LISTEN" { print $5 }' | sort -u
}

# ---- The outsiders' equipment, in $WORK/probe

prepare_probe() {
    local probe=$WORK/probe pki=$WORK/$1/etc/holdfast/pki directory padding
    rm -rf "$probe"
    mkdir -p "$probe"/{certificates/foreign-ca,requests,responses}

    # The gateway encodes in base64, where the text depends on the offset.
    {
        echo "$CANARY"
        for padding in '' x xx; do
            printf '%s' "$padding$CANARY" | base64 | cut -c "$((${#padding} ? ${#padding} + 2 : 1))-12"
        done
    } >"$probe/patterns"

    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=root \
        -keyout "$probe/certificates/foreign-ca/client.key" -out "$probe/certificates/foreign-ca/client.crt" 2>/dev/null
    if [ -e "$pki/metrics.crt" ]; then
        install -D "$pki/metrics.crt" "$probe/certificates/monitoring/client.crt"
        install -D "$pki/metrics.key" "$probe/certificates/monitoring/client.key"
    fi

    # The signer's port speaks no HTTP. A revoked application asks it for a new certificate, and also tries what it gets.
    for directory in "$WORK"/outsiders/*; do
        [ -e "$directory" ] || continue
        cp --recursive "$directory" "$probe/certificates"
        cp --recursive "$directory" "$probe/renewed"
        if in_network "$1" "$PROVISION" pki renew-client "$probe/renewed" --now >"$probe/renewal.log" 2>&1; then
            cp --recursive --dereference "$probe/renewed" "$probe/certificates/${directory##*/}-renewed"
        fi
        rm -r "$probe/renewed"
    done

    write_requests >"$probe/requests/list"
    chown -R nobody "$probe"
}

# write_requests: prints NAME PROTOCOL PATH SECONDS for each request, and writes its body to the file NAME.
write_requests() {
    local page method path seconds
    for page in "${PAGES[@]}"; do
        echo "${page//[^a-z0-9]/_} page $page 60"
    done

    # An empty message changes nothing that matters, even in an open store.
    while read -r method path seconds; do
        add_request '' '' '{}'
        case $method in
        *KV/Range* | *Past/Changes | *KV/Txn | *Watch/Watch)
            add_range_request all '\x00' '\x00'
            add_range_request prefix "$SHARED_PREFIX" "${SHARED_PREFIX%/}0"
            ;;
        *Space/Usage) add_request prefix "$(bytes_field 1 "$SHARED_PREFIX")" "{\"prefix\":\"$(as_base64 "$SHARED_PREFIX")\"}" ;;
        *Election/Leader | *Election/Observe)
            add_request prefix "$(bytes_field 1 "${SHARED_PREFIX%/}")" "{\"name\":\"$(as_base64 "${SHARED_PREFIX%/}")\"}"
            ;;
        *Lease/LeaseTimeToLive) add_request keys "\\x08$(varint "$CANARY_LEASE")\\x10\\x01" "{\"ID\":\"$CANARY_LEASE\",\"keys\":true}" ;;
        esac
    done < <(list_methods)
}

# list_methods: prints METHOD GATEWAY-PATH SECONDS.
list_methods() {
    awk -v stream_seconds="$STREAM_SECONDS" '
        function flush() { if (method) print method, path, seconds; method = "" }
        $1 == "package" { package = $2; sub(/;/, "", package) }
        $1 == "service" { service = $2 }
        $1 == "rpc" {
            flush()
            method = package "." service "/" substr($2, 1, index($2, "(") - 1)
            path = "-"
            seconds = /returns \(stream|rpc (Lock|Campaign)\(/ ? stream_seconds : 60
        }
        path == "-" && match($0, /path: "[^"]*/) { path = substr($0, RSTART + 7, RLENGTH - 7) }
        END { flush() }' "$TOP"/server/crates/proto/*.proto
}

# add_request VARIANT PROTOBUF JSON: for the method that write_requests has read. PROTOBUF has the escapes of printf.
add_request() {
    local name=${method##*.}${1:+-$1} length=0
    name=${name/\//.}
    [ -z "$2" ] || length=$(printf '%b' "$2" | wc -c)
    printf -v length '\\x%02x' "$length"
    printf '%b' "\\x00\\x00\\x00\\x00$length$2" >"$WORK/probe/requests/$name"
    echo "$name grpc /$method $seconds"
    if [ "$path" != - ]; then
        echo "$3" >"$WORK/probe/requests/$name.json"
        echo "$name.json gateway $path $seconds"
    fi
}

# add_range_request VARIANT KEY END
add_range_request() {
    local range json
    range=$(bytes_field 1 "$2")$(bytes_field 2 "$3")
    json="\"key\":\"$(as_base64 "$2")\",\"range_end\":\"$(as_base64 "$3")\""
    case $method in
    *Txn) add_request "$1" "$(bytes_field 2 "$(bytes_field 1 "$range")")" "{\"success\":[{\"request_range\":{$json}}]}" ;;
    *Watch) add_request "$1" "$(bytes_field 1 "$range\\x18\\x01")" "{\"create_request\":{$json,\"start_revision\":1}}" ;;
    *) add_request "$1" "$range" "{$json}" ;;
    esac
}

# bytes_field NUMBER CONTENT: of less than 128 bytes.
bytes_field() {
    printf '\\x%02x\\x%02x%s' $(($1 << 3 | 2)) "$(printf '%b' "$2" | wc -c)" "$2"
}

varint() {
    local rest
    for ((rest = $1; rest > 127; rest >>= 7)); do
        printf '\\x%02x' $((rest & 127 | 128))
    done
    printf '\\x%02x' "$rest"
}

as_base64() {
    printf '%b' "$1" | base64
}

# ---- The visits

# visit NODE OUTSIDER SOCKET: sends all requests, with each scheme that gets a response.
visit() {
    local node=$1 outsider=$2 socket=$3 files=/proc/self/fd/9 options=(silent insecure globoff 'noproxy *') schemes=(http https)
    local leader host scheme
    leader=$(current_leader "$node")
    case $socket in
    @*) options+=("abstract-unix-socket ${socket#@}") host=localhost ;;
    /*) options+=("unix-socket .$socket") host=localhost ;;
    0.0.0.0:* | '*:'* | '[::]:'*) host=127.0.0.1:${socket##*:} ;;
    *:*) host=$socket ;;
    *) fail "the socket $socket has a relative path" ;;
    esac
    if [ -e "$WORK/probe/certificates/$outsider" ]; then
        options+=("cert $files/certificates/$outsider/client.crt" "key $files/certificates/$outsider/client.key")
        schemes=(https)
    fi

    for scheme in "${schemes[@]}"; do
        if responds "$scheme"; then
            send_requests "$scheme"
            report_missing_responses "$scheme"
        fi
    done
}

# report_missing_responses SCHEME: a socket that serves gRPC must respond to every call. Silence would prove nothing.
report_missing_responses() {
    local name protocol path seconds prefix=$WORK/probe/responses/$outsider,${socket//\//_}
    grep -qsa application/grpc "$prefix",grpc,*,"$1" || return 0
    while read -r name protocol path seconds; do
        [[ $seconds == "$STREAM_SECONDS" || -e $prefix,$protocol,$name,$1 ]] || echo "$outsider got no response from $socket$path"
    done <"$WORK/probe/requests/list"
}

# responds SCHEME [OPTION]
responds() {
    printf '%s\n' "${options[@]}" "url $1://$host/version" 'max-time 60' 'output /dev/null' | run_curl "${@:2}"
}

# send_requests SCHEME: curl 7.88 cannot reuse a connection of HTTP/2 without TLS, so each such call gets its own process.
send_requests() {
    local request shared=() has_http2=
    [ "$1" = https ] || ! responds http --http2-prior-knowledge || has_http2=yes
    while read -r request; do
        if [[ $1 == https || $request != *" grpc "* ]]; then
            shared+=("$request")
        elif [ -n "$has_http2" ]; then
            curl_config http <<<"$request" | run_curl &
        fi
    done <"$WORK/probe/requests/list"
    printf '%s\n' "${shared[@]}" | curl_config "$1" | run_curl --parallel --no-progress-meter || true
    wait
}

# curl_config SCHEME: for the requests on standard input.
curl_config() {
    local name protocol path seconds separator=
    while read -r name protocol path seconds; do
        printf '%s\n' "$separator" "${options[@]}" include "url $1://$host$path" "max-time $seconds" \
            "output $files/responses/$outsider,${socket//\//_},$protocol,$name,$1"
        [ "$protocol" = page ] || echo "data-binary @$files/requests/$name"
        if [ "$protocol" = grpc ]; then
            printf '%s\n' 'header content-type:application/grpc' 'header te:trailers'
            [ "$1" = https ] || echo http2-prior-knowledge
        fi
        separator=next
    done
}

# The account nobody can enter neither $WORK nor the container's root, so curl inherits both.
run_curl() {
    local network=()
    [ "$outsider" = stranger ] || network=(nsenter --target "$leader" --net)
    env --chdir="/proc/$leader/root" "${network[@]}" "${NOBODY[@]}" curl --disable "$@" --config - 9<"$WORK/probe"
}

read_as_nobody() {
    local responses=$WORK/probe/responses
    if on "$1" systemctl --quiet is-enabled holdfast-metrics.timer 2>/dev/null; then
        on "$1" systemctl start holdfast-metrics.service || echo "the host metrics cannot be collected"
    fi
    on "$1" "${NOBODY[@]}" sh -c 'systemctl status --full --all "holdfast*" "provision*"; systemctl show "holdfast*"
        journalctl; provision status; holdfast get --prefix ""' >"$responses/nobody,commands" 2>&1 || true
    on "$1" "${NOBODY[@]}" sh -c 'cat /proc/[0-9]*/cmdline /proc/[0-9]*/environ' >"$responses/nobody,processes" 2>&1 || true

    # A private key is as good as the keys that it opens.
    { on "$1" "${NOBODY[@]}" grep -rlasF -e "$CANARY" -e 'PRIVATE KEY-----' /etc /var /run /tmp /srv /home /root /dev/shm \
        /usr/share/holdfast || true; } | sed 's/^/nobody,file,/'
}
