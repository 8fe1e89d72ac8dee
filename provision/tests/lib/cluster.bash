# Shared functions of the tests with several hosts, to be sourced: chains of scenarios, a network with DNS, and a client.
# The script sets NETWORK (the first three bytes of all addresses), and defines `address NODE`.

# shellcheck source=provision/tests/lib/container.bash
. "$(dirname "${BASH_SOURCE[0]}")/container.bash"

FIRST_BOOT=$TOP/provision/src/appliance/install/files/provision-first-boot.service
DOMAIN=kv.test
BRIDGE=holdfast-br
NETWORK_OPTION=--network-bridge=$BRIDGE
CHAINS=()
SCENARIOS=()
declare -A CHAIN_OF

# chain NAME ENTRY...: declares scenarios that start from fresh hosts and run in this order. An entry is a scenario,
# followed by its prerequisites. There is no other list of scenarios, so each one belongs to a chain.
chain() {
    local name=$1 entry needed
    shift
    CHAINS+=("$name")
    for entry; do
        CHAIN_OF[${entry%% *}]=$name
        for needed in $entry; do
            [ "${CHAIN_OF[$needed]:-}" = "$name" ] || fail "$needed is no earlier scenario of the chain $name"
        done
        [ "${CHAIN:-$name}" != "$name" ] || SCENARIOS+=("$entry")
    done
}

# select_chains: parses CHAIN, the name of one chain or `list`, and SCENARIO.
select_chains() {
    if [ "${CHAIN:-}" = list ]; then
        printf '%s\n' "${CHAINS[@]}"
        exit 0
    fi
    [ "${#SCENARIOS[@]}" -gt 0 ] || fail "there is no chain $CHAIN; CHAIN=list prints the names"
    select_scenarios
}

# selected_in CHAIN: its selected scenarios, in order.
selected_in() {
    local name
    for name in "${SCENARIOS[@]%% *}"; do
        if [ "${CHAIN_OF[$name]}" = "$1" ] && is_selected "$name"; then
            printf '%s ' "$name"
        fi
    done
}

# isolate_chains ARGUMENT...: runs this script again for each selected chain, in its own network and mount namespaces.
# Returns only in those runs.
isolate_chains() {
    [ -z "${CHAIN_IS_ISOLATED:-}" ] || return 0
    [ -z "${CHAIN:-}" ] || CHAIN_IS_ISOLATED=yes exec unshare --net --mount --propagation private "$0" "$@"
    local name names
    for name in "${CHAINS[@]}"; do
        names=$(selected_in "$name")
        [ -z "$names" ] || CHAIN=$name SCENARIO=$names "$0" "$@"
    done
    exit 0
}

run_chain() {
    local next
    for next in $(selected_in "$CHAIN"); do
        scenario "$next"
    done
}

# make_network NODE...: a bridge, and a name server with the address and the SRV record of each host.
make_network() {
    local node records=()
    ip link set lo up
    # By default the bridge takes the address of a port, and changes it when that host reboots.
    ip link add "$BRIDGE" address 02:00:00:00:00:01 type bridge
    ip addr add "$NETWORK.254/24" dev "$BRIDGE"
    ip link set "$BRIDGE" up
    for node; do
        records+=("--host-record=$node.$DOMAIN,$(address "$node")"
            "--srv-host=_etcd-server-ssl._tcp.$DOMAIN,$node.$DOMAIN,2380")
    done
    dnsmasq --keep-in-foreground --conf-file=/dev/null --no-resolv --no-hosts --local=/#/ --user=root --pid-file= \
        --log-facility=- --bind-interfaces --listen-address="$NETWORK.254" "${records[@]}" >"$WORK/dnsmasq.log" 2>&1 &
    NAME_SERVER=$!
    trap 'kill "$NAME_SERVER" || true; clean_up' EXIT
    echo "nameserver $NETWORK.254" >"$TEMPLATE/etc/resolv.conf"
    # The clients of this script use the same names.
    mount --bind "$TEMPLATE/etc/resolv.conf" /etc/resolv.conf
    unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
}

connect() {
    in_network "$1" sh -c 'ip addr replace "$0/24" dev host0 && ip link set host0 up' "$(address "$1")"
}

# The kernel removes the interface of an earlier boot asynchronously, and nspawn fails while it exists.
disconnect() {
    ip link delete "vb-$1" 2>/dev/null || true
}

# as_client URL PROGRAM ARGUMENT...: runs etcdctl or holdfast on this host, with the certificate in CLIENT_PKI.
as_client() {
    ETCDCTL_ENDPOINTS=$1 ETCDCTL_CACERT=$CLIENT_PKI/ca.crt ETCDCTL_CERT=$CLIENT_PKI/client.crt \
        ETCDCTL_KEY=$CLIENT_PKI/client.key "${@:2}" --command-timeout="${STATE_SECONDS}s" --dial-timeout="${STATE_SECONDS}s"
}

# enable_authentication URL [USER...]: as docs/guides/authentication.md does. The users get the role root, too.
enable_authentication() {
    local etcdctl=(as_client "$1" "$ETCD_DIR/etcdctl") user
    "${etcdctl[@]}" role add root >/dev/null
    for user in root "${@:2}"; do
        "${etcdctl[@]}" user add "$user" --no-password >/dev/null
        "${etcdctl[@]}" user grant-role "$user" root >/dev/null
    done
    "${etcdctl[@]}" auth enable >/dev/null
    ok "authentication is enabled"
}

# install_seed NODE: a container has no seed disk, so the files in its user data in $WORK/seeds are written as cloud-init
# writes them.
install_seed() {
    local tree=$WORK/$1
    mkdir -p "$tree/etc/holdfast/provision.d" "$tree/var/lib/provision"
    awk -v tree="$tree" '/^  - path: / { file = tree $3 } sub(/^      /, "") { print >file }' "$WORK/seeds/$1.user-data"
    cp "$FIRST_BOOT" "$tree/etc/systemd/system/"
    ln -sf ../provision-first-boot.service "$tree/etc/systemd/system/multi-user.target.wants/"
}

# boot_without_quorum NODE: connects its network, but does not wait for the end of the boot, which needs other members.
boot_without_quorum() {
    local deadline=$((SECONDS + BOOT_SECONDS))
    boot "$1"
    until find_leader "$1" "${NSPAWN[$1]}" && connect "$1" 2>/dev/null; do
        [ "$SECONDS" -lt "$deadline" ] || fail "$1 does not boot"
        sleep 0.5
    done
}

# boot_all NODE...
boot_all() {
    local node
    for node; do
        boot "$node"
    done
    for node; do
        wait_until_running "$node"
    done
}

# discard NODE: the host and its disk are lost.
discard() {
    [ -z "${NSPAWN[$1]:-}" ] || kill_container "$1"
    rm -rf "${WORK:?}/$1"
}
