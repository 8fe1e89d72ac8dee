# The network of a test with several hosts, with DNS, and a client in it; to be sourced. The script sets NETWORK (the first
# three bytes of all addresses) and NODES (the members), and defines `address NODE` and `client_url NODE`.

# shellcheck source=provision/tests/lib/container.bash
. "$(dirname "${BASH_SOURCE[0]}")/container.bash"
# shellcheck source=provision/tests/lib/hosts.bash
. "$(dirname "${BASH_SOURCE[0]}")/hosts.bash"
# shellcheck source=provision/tests/lib/writer.bash
. "$(dirname "${BASH_SOURCE[0]}")/writer.bash"

DOMAIN=kv.test
BRIDGE=holdfast-br
NETWORK_OPTION=--network-bridge=$BRIDGE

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
    trap remove_network EXIT
    echo "nameserver $NETWORK.254" >"$TEMPLATE/etc/resolv.conf"
    # The clients of this script use the same names.
    mount --bind "$TEMPLATE/etc/resolv.conf" /etc/resolv.conf
    unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
}

remove_network() {
    rm -f "$WORK/writer.runs"
    kill "$NAME_SERVER" || true
    clean_up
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

# client NODE ARGUMENT...: runs holdfast outside the hosts, against that member. REQUEST_SECONDS is its timeout.
client() {
    STATE_SECONDS=${REQUEST_SECONDS:-30} as_client "$(client_url "$1")" "$HOLDFAST" "${@:2}"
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
