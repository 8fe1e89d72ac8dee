# shellcheck shell=bash
# The scenarios of deploy/chains in which a cluster of etcd is taken over.

chain adopt problems_are_reported_by_host etcd_cluster_is_taken_over "adopted_cluster_is_secured etcd_cluster_is_taken_over"

# Without DNS names, because wrong addresses are among the problems.
problems_are_reported_by_host() {
    local before
    write_file --hosts "${BY_ADDRESS[@]}"
    cp "$HOME_DIR/cluster.toml" "$HOME_DIR/good.toml"
    add_host db-9 "$(address db-9)"
    mv "$WORK/db-2/etc/sudoers.d/admin" "$WORK/sudoers"
    printf 'Host %s\n  HostKeyAlias other\n' "$(address db-3)" >"$HOME_DIR/.ssh/config"
    operate 3 "db-2: admin@$NETWORK.2 is not root and cannot use sudo" "provision deploy cluster.toml"
    said "db-3: its host key is unknown"
    said "db-9: it is unreachable"
    said "Nothing was changed"
    mv "$WORK/sudoers" "$WORK/db-2/etc/sudoers.d/admin"
    before=$(fingerprint)

    # An alias, reached through a jump host, that turns out to be a host which the file already has.
    printf 'Host alias\n  HostName %s\n  User admin\n  ProxyJump admin@%s\n' "$(address db-1)" "$(address db-2)" \
        >"$HOME_DIR/.ssh/config"
    edit "s/admin@$NETWORK.9/alias/"
    operate 3 "db-9: alias is the same machine as db-1" "provision deploy cluster.toml"

    dpkg-deb --raw-extract "$HOME_DIR"/holdfast_*.deb "$WORK/foreign"
    sed -i 's/^Architecture:.*/Architecture: riscv64/' "$WORK/foreign/DEBIAN/control"
    rm "$WORK/foreign/usr/bin/"*
    dpkg-deb -Znone --build "$WORK/foreign" "$HOME_DIR/foreign.deb" >/dev/null
    cp "$HOME_DIR/good.toml" "$HOME_DIR/cluster.toml"
    edit 's/^packages = .*/packages = ["foreign.deb"]/'
    operate 3 "db-1: its architecture is" "provision deploy cluster.toml"

    cp "$HOME_DIR/good.toml" "$HOME_DIR/cluster.toml"
    in_network db-3 ip addr add "$(address db-1)/32" dev lo
    operate 8 "db-1: its address $NETWORK.1 is assigned to db-3" "provision deploy cluster.toml"
    in_network db-3 ip addr del "$(address db-1)/32" dev lo

    in_network db-2 ip route add unreachable "$(address db-3)"
    operate 2 "db-2: check net.reach" "provision deploy cluster.toml --plan"
    operate 2 "db-2: check net.reach" "provision deploy cluster.toml"
    said "Nothing was changed"
    in_network db-2 ip route del unreachable "$(address db-3)"
    operate 4 "db-3: copy the CA from db-1" "provision deploy cluster.toml --plan"
    [ "$before" = "$(fingerprint)" ] || fail "a refused run changed a host"
    expect 2 "" db-1 sh -c 'ls -d /var/cache/holdfast-deploy.*'
    rm "$HOME_DIR/.ssh/config"
}

# Without TLS, authentication and DNS names: such clusters are supported.
etcd_cluster_is_taken_over() {
    local node members=
    for node in "${NODES[@]}"; do
        members+=${members:+,}etcd-${node#db-}=http://$(address "$node"):2380
    done
    for node in "${NODES[@]}"; do
        install -m 0755 "$ETCD_DIR/etcd" "$WORK/$node/usr/bin/etcd"
        cat >"$WORK/$node/etc/systemd/system/etcd.service" <<UNIT
[Service]
Type=notify
ExecStart=/usr/bin/etcd --name etcd-${node#db-} --data-dir /var/lib/etcd --quota-backend-bytes 1073741824 \\
    --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://0.0.0.0:2379 \\
    --listen-peer-urls http://$(address "$node"):2380 --initial-advertise-peer-urls http://$(address "$node"):2380 \\
    --initial-cluster $members
[Install]
WantedBy=multi-user.target
UNIT
        on "$node" systemctl enable --quiet --now --no-block etcd
    done
    for node in "${NODES[@]}"; do
        wait_for_state active "$node" etcd
        on "$node" systemd-run --quiet --unit=application --property=BindsTo=etcd.service sleep infinity
    done
    write_lines db-1 /etc/systemd/system/etcd-defrag.service '[Service]' 'ExecStart=/usr/bin/etcdctl defrag'
    write_lines db-1 /etc/systemd/system/etcd-defrag.timer '[Timer]' 'OnCalendar=yearly' '[Install]' 'WantedBy=timers.target'
    on db-1 systemctl enable --quiet --now etcd-defrag.timer
    put db-1 of-etcd "written by etcd"
    write_file --hosts "${BY_ADDRESS[@]}"
    operate 8 "has the data of member etcd-1" "provision deploy cluster.toml --adopt"
    write_file --import --hosts "${BY_ADDRESS[@]}"
    grep -q accept_unauthenticated "$HOME_DIR/cluster.toml" || edit 's/^\[listen\]/&\naccept_unauthenticated = true/'
    operate 8 "cluster.toml --adopt" "provision deploy cluster.toml"
    operate 4 "keep running and can start: application.service" "provision deploy cluster.toml --adopt --plan"
    said "etcd-1: the adoption will disable etcd-defrag.timer"
    write_lines db-3 /etc/chef/client.rb ''
    operate 8 "Chef manages this host" "provision deploy cluster.toml --adopt --plan"
    operate 0 "etcd-3: replace etcd" "provision deploy cluster.toml --adopt --unmanaged"
    expect 3 inactive db-1 systemctl is-active etcd-defrag.timer
    expect 1 disabled db-1 systemctl is-enabled etcd-defrag.timer
    operate 0 "In sync" "provision deploy cluster.toml --plan --strict"
    for node in "${NODES[@]}"; do
        get "$node" of-etcd "written by etcd"
        expect 0 "of the quota of 1" "$node" provision status
        expect 0 "" "$node" systemctl --quiet is-active application
    done
    operate 0 "Nothing changed" "provision deploy cluster.toml"
}
