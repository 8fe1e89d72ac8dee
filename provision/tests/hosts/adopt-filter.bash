# Scenarios of hosts/adopt, to be sourced: an etcd that only its unit's address filter protects. The containers cannot load
# such a filter, so the scenarios compare the properties of the units.

FILTER=/etc/systemd/system/holdfast.service.d/10-inherited-filter.conf

# expect_filter KEY VALUE: the words of a property of holdfast.service, sorted.
expect_filter() {
    local found
    found=$(inside systemctl show --value --property="$1" holdfast | xargs -n 1 | LC_ALL=C sort | xargs)
    [ "$found" = "$2" ] || fail "holdfast.service has $1=$found instead of $2"
}

address_filter_is_inherited() {
    local drop_in=/etc/systemd/system/store-filtered.service.d/own.conf
    prepare_host
    put_file /etc/systemd/system/db.slice '[Slice]' IPAddressAllow=10.0.1.0/24
    write_unit store-filtered '[Service]' Type=notify Slice=db-etcd.slice IPAddressDeny=any 'IPAddressAllow=127.0.0.1 10.0.0.50' \
        'ExecStart=/opt/etcd-3.7/etcd --data-dir /srv/filtered'
    inside systemctl start store-filtered

    put_file "$drop_in" '[Service]' 'ExecStartPre=-/sbin/iptables -A INPUT -p tcp --dport 2379 -j DROP'
    expect 8 "does not get ExecStartPre=-/sbin/iptables" -- provision adopt --yes
    inside rm "$drop_in"
    expect 4 "network filter of store-filtered.service: IPAddressDeny=any" -- provision adopt --plan
    expect 0 "runs holdfast" -- provision adopt --yes --overwrite-drift
    expect_filter IPAddressDeny "0.0.0.0/0 ::/0"
    expect_filter IPAddressAllow "10.0.0.50/32 10.0.1.0/24 127.0.0.1/32"
    expect 0 "nothing to do" -- provision plan
}

# Release 0.5.0 wrote the same files, except for the filter.
member_of_release_0_5_gets_the_address_filter() {
    local own=${FILTER%/*}/50-own.conf pid
    pid=$(inside systemctl show --value --property=MainPID holdfast)
    inside rm "$FILTER"
    put_file "$own" '[Service]' IPAddressDeny=any IPAddressAllow=localhost
    inside systemctl daemon-reload
    expect 0 "has a network filter of its own" -- provision apply
    expect_filter IPAddressAllow "127.0.0.0/8 ::1/128"

    # A client has connected since the adoption, from an address that etcd's filter denies.
    inside rm "$FILTER" "$own"
    inside sed -i 's/=127.0.0.1 /=/' /etc/systemd/system/store-filtered.service
    inside systemctl daemon-reload
    inside systemd-run --quiet --unit=late-client holdfast watch key
    wait_for " 0100007F:094B 01 " -- cat /proc/net/tcp
    expect 4 "network filter" -- provision plan
    expect 0 "would cut off 127.0.0.1" -- provision apply
    inside systemctl stop late-client
    expect_filter IPAddressDeny "0.0.0.0/0 ::/0"
    expect_filter IPAddressAllow "10.0.0.50/32 10.0.1.0/24 127.0.0.1/32"
    expect 0 "$pid" -- systemctl show --value --property=MainPID holdfast
    expect 0 "nothing to do" -- provision plan

    expect 0 "runs etcd 3.7" -- provision adopt --back --yes
    expect 1 "" -- test -e "$FILTER"
}
