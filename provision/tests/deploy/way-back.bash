# shellcheck shell=bash
# The scenarios of deploy/chains that follow the guide's way to etcd, for stores that provision has created.
#
# db-4 and db-5 have the latest Patroni, as the guide asks, and db-5 an API server. Each Patroni leads its own scope. The
# writer creates an object through the API server, and a row in each database.

chain way-back \
    kubernetes_and_patroni_are_served \
    "users_of_the_gateway_are_found_and_moved kubernetes_and_patroni_are_served" \
    "members_switch_to_etcd users_of_the_gateway_are_found_and_moved" \
    "provision_maintains_etcd members_switch_to_etcd" \
    "members_return_to_holdfast members_switch_to_etcd" \
    "no_write_has_failed_and_no_primary_was_demoted members_return_to_holdfast" \
    single_host_of_the_previous_release_switches_to_etcd

declare -A SCOPE_OF=([db-4]=orders [db-5]=billing)
PATRONICTL=(patronictl --config-file /etc/patroni/config.yml)

kubernetes_and_patroni_are_served() {
    local node
    write_file --hosts "${BY_ADDRESS[@]}"
    printf '\n[[clients]]\nname = "%s"\n%s\n' orders 'write = ["/service/orders/"]' billing 'write = ["/service/billing/"]' \
        kube-apiserver 'kubernetes = true' >>"$HOME_DIR/cluster.toml"
    operate 0 "To connect an application, copy its directory" "provision deploy cluster.toml"
    reinstall db-4 db-5

    for node in db-4 db-5; do
        # The latest Patroni runs with Debian's Python and libraries.
        rm -r "$WORK/$node/usr/lib/python3/dist-packages/patroni"*
        cp -r "$TARGET_DIR"/patroni/lib/python*/site-packages/patroni{,-*.dist-info} "$WORK/$node/usr/lib/python3/dist-packages"
        install -m 0755 <(printf '#!/bin/sh\nexec python3 -m patroni "$@"\n') "$WORK/$node/usr/bin/patroni"
        install -m 0755 <(printf '#!/usr/bin/python3\nfrom patroni.ctl import ctl\nctl()\n') "$WORK/$node/usr/bin/patronictl"

        copy_files "${SCOPE_OF[$node]}" "$node" /etc/patroni/holdfast
        patroni_config "$node" | sed "s/orders/${SCOPE_OF[$node]}/" >"$WORK/$node/etc/patroni/config.yml"
        on "$node" sh -c 'chown -R postgres: /etc/patroni/holdfast && systemctl start patroni && patroni --version'
        wait_for "CREATE TABLE" "$node" psql --host /tmp --port 5433 --username postgres --command 'create table t (key text)'
    done

    echo 'secret,admin,1,system:masters' >"$WORK/db-5/root/tokens.csv"
    start_api_server --token-auth-file=/root/tokens.csv
    wait_for /registry/namespaces/default db-1 holdfast get --prefix --keys-only /registry/namespaces/
    WRITER_PREFIX=w- start_writer write_through_consumers
    wait_for_writes
}

# write_through_consumers KEY
write_through_consumers() {
    local node
    for node in db-4 db-5; do
        on "$node" psql --host /tmp --port 5433 --username postgres --command "insert into t values ('$1')" || return
    done
    on db-5 curl --silent --show-error --fail-with-body --insecure --oauth2-bearer secret \
        --json "{\"metadata\": {\"name\": \"${1/\//-}\"}}" https://127.0.0.1:6443/api/v1/namespaces/default/configmaps \
        >"$WORK/writer.response" || { cat "$WORK/writer.response" >&2 && false; }
}

users_of_the_gateway_are_found_and_moved() {
    local node scope
    for node in "${NODES[@]}"; do
        install -m 0755 "$ETCD_DIR/etcd" "$WORK/$node/usr/local/bin/etcd"
    done
    expect 8 "orders at $(address db-4) used the JSON gateway" db-1 provision adopt --back --plan
    expect 8 "billing at $(address db-5) used the JSON gateway" db-2 provision adopt --back --yes
    expect 4 "with etcd" db-3 provision adopt --back --plan --allow revoke:orders --allow revoke:billing

    for node in db-4 db-5; do
        scope=${SCOPE_OF[$node]}
        operate 0 "client is valid until" "set -e; exec < <(printf 'PASSWORD\nPASSWORD\n')
            $(recipe gateway-login | sed "s/orders/$scope/g")"
        cp "$HOME_DIR/$scope-gateway"/client.{crt,key} "$WORK/$node/etc/patroni/holdfast"
        sed -i "/^etcd3:/r "<(recipe patroni-login | sed "1d; s/orders/$scope/") "$WORK/$node/etc/patroni/config.yml"
        expect 0 paused "$node" "${PATRONICTL[@]}" pause --wait
        expect 0 "" "$node" systemctl restart patroni
        wait_for resumed "$node" "${PATRONICTL[@]}" resume
    done
    consumers_are_served
    wait_for "with etcd" db-1 provision adopt --back --plan
    expect 4 "Check that it has a password" db-1 provision adopt --back --plan
}

# switch_at_once WORDS OPTIONS NODE...
switch_at_once() {
    local node pid pids=()
    for node in "${@:3}"; do
        # shellcheck disable=SC2086 # The options are words.
        expect 0 "$1" "$node" provision adopt --yes $2 &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do
        wait "$pid" || fail "a host has not switched"
    done
}

# Each Patroni renews its leader's lease at least once, and the writer goes on.
consumers_are_served() {
    local node
    for node in db-4 db-5; do
        wait_for "the leader with the lock" "$node" journalctl --unit=patroni --since="@$((EPOCHSECONDS + 1))"
        expect 0 Leader "$node" "${PATRONICTL[@]}" list
    done
    wait_for_writes

    [ -s "$WORK/writer.failed" ] || return 0
    for node in db-4 db-5; do
        on "$node" journalctl --unit=patroni --output=short-unix | grep -v 'no action' >&2
    done
    fail "these writes have failed: $(cat "$WORK/writer.failed")"
}

members_switch_to_etcd() {
    local node
    expect 0 "runs etcd ${ETCD_DIR##*/}" db-1 provision adopt --back --yes
    operate 0 "a switch is unfinished" "provision status --cluster cluster.toml"
    switch_at_once "runs etcd ${ETCD_DIR##*/}" --back db-2 db-3
    for node in "${NODES[@]}"; do
        expect 0 /usr/local/bin/etcd "$node" sh -c 'readlink "/proc/$(systemctl show --value --property=MainPID holdfast)/exe"'
    done
    expect 0 "Nothing changed" db-1 provision adopt --back --yes
    consumers_are_served
}

provision_maintains_etcd() {
    local before
    expect 0 "etcd ${ETCD_DIR##*/}" db-1 provision status
    operate 0 Healthy "provision status --cluster cluster.toml"
    before=$(server_processes)
    operate 0 "In sync" "provision deploy cluster.toml --plan --strict"
    operate 0 "Nothing changed" "provision deploy cluster.toml"
    expect 0 "keeps running etcd" db-1 provision upgrade

    expect 0 "" db-2 systemctl start holdfast-backup
    expect 0 "" db-2 systemctl start holdfast-backup-drill
    expect 0 "server is valid until" db-2 provision pki renew --all
    [ "$(in_network db-2 openssl s_client -connect 127.0.0.1:2379 </dev/null 2>/dev/null | openssl x509)" = \
        "$(openssl x509 -in "$WORK/db-2/etc/holdfast/pki/server.crt")" ] || fail "etcd does not show the renewed certificate"
    [ "$before" = "$(server_processes)" ] || fail "a member has restarted"

    # etcd cannot reload its quota.
    set_quota 3GiB
    operate 0 restart "provision deploy cluster.toml"
    expect 0 "runs etcd" db-3 provision adopt --back --yes
    consumers_are_served
}

members_return_to_holdfast() {
    switch_at_once "runs holdfast again" "" "${NODES[@]}"
    operate 0 "In sync" "provision deploy cluster.toml --plan --strict"
    consumers_are_served
}

no_write_has_failed_and_no_primary_was_demoted() {
    local node lost
    finish_writes_without_a_failure
    lost=$(on db-1 holdfast get --prefix --keys-only /registry/configmaps/default/ | sed 's|.*/||; s|\(.*\)-|\1/|' | lost_writes)
    [ -z "$lost" ] || fail "the store lacks these objects: $lost"
    ok "the store has the $(wc -l <"$WORK/acknowledged") objects"

    for node in db-4 db-5; do
        ! on "$node" journalctl --unit=patroni --grep 'demot' || fail "Patroni has demoted $node"
        expect 0 "1|f" "$node" psql --host /tmp --port 5433 --username postgres --no-align --command \
            'select timeline_id, pg_is_in_recovery() from pg_control_checkpoint()'
    done
}

single_host_of_the_previous_release_switches_to_etcd() {
    local process=(on db-4 systemctl show --property=MainPID holdfast) before
    reinstall db-4
    cp "$(previous_package)" "$WORK/db-4/root/previous.deb"
    expect 0 "" db-4 dpkg --install /root/previous.deb
    write_lines db-4 /etc/holdfast/provision.toml 'clients = [{ name = "web", write = ["/web/"] }]' \
        "preflight.skip = $(skipped_checks)"
    expect 0 "" db-4 provision bootstrap
    put db-4 before "written by holdfast"

    # The new environment files need no restart, and do not prevent a reload.
    install_package db-4
    expect 0 "" db-4 systemctl restart holdfast
    before=$("${process[@]}")
    expect 8 "provision apply" db-4 provision adopt --back --yes
    expect 0 "" db-4 provision apply
    echo 'storage.quota = "3GiB"' >>"$WORK/db-4/etc/holdfast/provision.toml"
    expect 0 "" db-4 systemctl reload holdfast
    [ "$before" = "$("${process[@]}")" ] || fail "the member has restarted"

    expect 8 "etcd is not installed" db-4 provision adopt --back --yes
    install -m 0755 <(printf '#!/bin/sh\necho "etcd Version: 3.7.0"\n[ "$1" = --version ]\n') "$WORK/db-4/usr/bin/etcd"
    expect 9 "was rolled back" db-4 provision adopt --back --yes
    expect 0 "holdfast and provision" db-4 provision status

    install -m 0755 "$ETCD_DIR/etcd" "$WORK/db-4/usr/bin/etcd"
    expect 0 "runs etcd ${ETCD_DIR##*/}" db-4 provision adopt --back --yes
    power_cycle db-4
    get db-4 before "written by holdfast"
    put db-4 after "written by etcd"
    wait_for Healthy db-4 provision status
    expect 0 "nothing to do" db-4 provision plan

    # etcd must not serve an empty store.
    on db-4 sh -c 'systemctl stop holdfast && mv /var/lib/holdfast/member /root'
    expect 1 "" db-4 systemctl start holdfast
    expect 1 "" db-4 test -e /var/lib/holdfast/member
    on db-4 mv /root/member /var/lib/holdfast
    expect 0 "has holdfast again" db-4 provision adopt --yes
    wait_for "written by etcd" db-4 holdfast get after
}
