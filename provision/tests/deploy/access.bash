# shellcheck shell=bash
# The scenarios of deploy/chains about clients, expiry and the withdrawal of access. The operator's machine also
# runs the application web, with its files in /srv/web.

chain access \
    clients_get_their_access \
    "deleted_configuration_is_restored_with_its_ca clients_get_their_access" \
    "no_old_credential_survives_the_remedy_for_a_leak clients_get_their_access" \
    "removed_client_and_host_lose_their_access clients_get_their_access"
chain years \
    three_years_pass_without_a_manual_step \
    "expired_members_are_repaired three_years_pass_without_a_manual_step" \
    "copied_files_end_only_with_their_revocation expired_members_are_repaired"

deploy_with_clients() {
    write_file_with_names
    cat >>"$HOME_DIR/cluster.toml" <<'CONFIG'

[[clients]]
name = "kube-apiserver"
kubernetes = true
validity = "365d"

[[clients]]
name = "web"
read = ["/shared/"]
write = ["/web/"]
budget = "1MiB"
validity = "90d"

[[clients]]
name = "copied"
write = ["/copied/"]
CONFIG
    install -m 0755 "$ETCD_DIR/etcdctl" "$WORK/operator/usr/bin/etcdctl"
    operate 0 "add the user web" "provision deploy cluster.toml"
    install_web
}

install_web() {
    operate 0 ".timer renews it" \
        "cp -r cluster.secrets/clients/web /srv && provision pki renew-client /srv/web --install"
    WEB_TIMER=$(grep -o 'holdfast-client-renew-[^.]*' <<<"$OUTPUT")
}

# with_files DIR CODE WORDS COMMAND-LINE: runs a client with the settings in DIR.
with_files() {
    operate "$2" "$3" ". $1/client.env && $4 --dial-timeout=${STATE_SECONDS}s --command-timeout=${STATE_SECONDS}s"
}

clients_get_their_access() {
    deploy_with_clients
    start_writer_as_root
    with_files /srv/web 0 OK "holdfast put /web/a 1"
    with_files /srv/web 0 "" "holdfast get /shared/a"
    with_files /srv/web 1 "permission denied" "holdfast put /shared/a 1"
    with_files /srv/web 1 "permission denied" "holdfast get /web0"
    with_files cluster.secrets/clients/kube-apiserver 0 compacted "etcdctl compaction 2"
    operate 0 "" "cd cluster.secrets/clients/kube-apiserver && ls etcd/ca.crt apiserver-etcd-client.{crt,key}"
    operate 0 "" '[ -z "$(find cluster.secrets -perm /077 -not -name .gitignore)" ]'
    with_files /srv/web 0 /web/a "ETCDCTL_ENDPOINTS=https://db-2.$DOMAIN:2379 etcdctl get /web/a"
    wait_for 'the certificate of "web"' db-2 provision status
    wait_for "/web/ uses" db-2 provision status
    operate 0 "In sync" "provision deploy cluster.toml --plan"
}

# is_accepted PAIR NODE PORT: whether a listener responds to the holder of PAIR.crt and PAIR.key.
is_accepted() {
    curl --silent --noproxy '*' --max-time "$STATE_SECONDS" --cacert "$CLIENT_PKI/ca.crt" --cert "$1.crt" --key "$1.key" \
        --resolve "$2.$DOMAIN:$3:$(address "$2")" --output /dev/null "https://$2.$DOMAIN:$3/version"
}

deleted_configuration_is_restored_with_its_ca() {
    local node
    for node in "${NODES[@]}"; do
        on "$node" rm -r /etc/holdfast
    done
    mv "$HOME_DIR/cluster.secrets/ca.key" "$HOME_DIR/ca.key"
    operate 0 "" "provision deploy cluster.toml"
    cmp "$HOME_DIR"/{.,cluster.secrets}/ca.key || fail "the CA has not come back from the data"

    for node in "${NODES[@]}"; do
        on "$node" rm -r /etc/holdfast /var/lib/holdfast/ca-copy.json
    done
    rm "$HOME_DIR/cluster.secrets/ca.key"
    operate 8 "--allow new-ca:" "provision deploy cluster.toml"
    mv "$HOME_DIR/ca.key" "$HOME_DIR/cluster.secrets/ca.key"
    operate 0 "install the CA from cluster.secrets/ca.key" "provision deploy cluster.toml"
    with_files /srv/web 0 OK "holdfast put /web/a 2"
    operate 0 "is valid until" "provision pki renew-client /srv/web --now"

    operate 0 "" "mkdir imported && provision init-config --import --hosts ${BY_NAME[*]} >imported/cluster.toml"
    operate 0 'name = "web"' "cat imported/cluster.toml"
    operate 0 "In sync" "cp -r cluster.secrets imported && provision deploy imported/cluster.toml --plan && rm -r imported"
}

no_old_credential_survives_the_remedy_for_a_leak() {
    local leak=$WORK/leak node key port token
    require curl curl
    mkdir "$leak"
    for node in "${NODES[@]}"; do
        cp -r "$WORK/$node/etc/holdfast/pki" "$leak/$node"
    done
    cp -r "$HOME_DIR/cluster.secrets" "$leak"
    on db-2 cp -a /etc/holdfast/pki /srv/leaked
    on operator cp -a /srv/web /srv/leaked
    token=$(on db-1 provision token create --allow '*' | grep NT1)
    is_accepted "$leak/db-2/client" db-3 2379 || fail "the copy does not work in the first place"
    operate 0 "" "provision pki renew-client /srv/leaked &&
        systemd-run --quiet --unit=spy bash -c '. /srv/leaked/client.env; etcdctl watch --rev=2 --prefix /web/ >/root/seen'"
    wait_for /web/a operator cat /root/seen

    # As after a run that was interrupted at its start.
    expect_response '"Ok"' db-1 Change '"StartRotation"' '"Applied"'
    operate 0 "is unfinished" "provision deploy cluster.toml"
    operate 7 "Paused" "provision pki rotate-ca --cluster cluster.toml"
    with_files /srv/web 0 OK "holdfast put /web/old-files 1"
    install_web
    with_files /srv/web 0 OK "holdfast put /web/new-files 1"
    expect 0 "is unfinished" db-1 provision pki status
    # The holders of the copies try to follow.
    expect 0 "" db-2 provision --tls-dir=/srv/leaked pki renew --all
    expect 0 "" db-2 test ! -e /srv/leaked/authority/next.key
    expect 1 "" db-2 provision --tls-dir=/srv/leaked pki join "$token@db-1.$DOMAIN:2382"
    operate 0 "" "provision pki renew-client /srv/leaked --now"
    cp -r "$WORK/operator/srv/leaked" "$leak/web"

    operate 7 "web still uses the old CA" "provision pki rotate-ca --cluster cluster.toml"
    operate 0 "The CA and all keys are replaced" \
        "provision pki rotate-ca --cluster cluster.toml --allow revoke:web --allow revoke:kube-apiserver"
    with_files /srv/web 0 OK "holdfast put /web/afterwards 1"
    operate 0 "is valid until" "provision pki renew-client /srv/web --now"
    operate 1 "no host renews" "provision pki renew-client /srv/leaked --now"
    while read -r key; do
        ! grep -rqF -e "$(sed -n 2p "$key")" "$WORK"/db-[123]/etc/holdfast "$HOME_DIR"/cluster.secrets/client* ||
            fail "$key is still in use"
        for node in "${NODES[@]}"; do
            for port in 2379 2380; do
                ! is_accepted "${key%.key}" "$node" "$port" || fail "$node:$port accepts $key"
            done
        done
    done < <(find "$leak" -name '*.key')
    is_accepted "$CLIENT_PKI/client" db-3 2379 || fail "the operator's new certificate does not work"
    ! grep afterwards "$HOME_DIR/seen" || fail "an open connection has outlived its CA"
    on operator systemctl kill spy || true
    ok "no old key works"
}

removed_client_and_host_lose_their_access() {
    with_files cluster.secrets/client 0 "" "etcdctl user add ann --no-password"
    on operator cp -a /root/cluster.secrets/clients/kube-apiserver /srv/kube
    operate 0 "" "provision pki renew-client /srv/kube"
    edit -z 's/\[\[clients\]\]\nname = "kube-apiserver"\n[^[]*//'
    delete_host db-1
    NODES=(db-2 db-3)
    operate 0 "delete the user kube-apiserver" "provision deploy cluster.toml --remove db-1 --allow revoke:kube-apiserver"
    said "db-1: disabled its units and deleted its keys"
    [[ "$OUTPUT" != *"nothing to remove"* ]] || fail "a false warning: $OUTPUT"
    [ -z "$(find "$WORK/db-1/etc/holdfast" -name '*.key')" ] || fail "db-1 has kept a key"
    expect 3 "" db-1 systemctl is-active holdfast-pki holdfast-backup.timer holdfast-cert-renew.timer
    with_files cluster.secrets/client 0 ann "etcdctl user list"
    with_files /srv/kube 1 "permission denied" "holdfast get /web/a"
    wait_for "is valid until" operator provision pki renew-client /srv/web --now
    operate 1 "has no client" "provision pki renew-client /srv/kube --now"
    operate 1 "" "grep db-1 /srv/web/client.env"
}

# install_clock NODE...: gives all units, and all commands under sudo, one wall clock. Its file is a hard link, so all hosts
# jump at once.
install_clock() {
    local node library=/usr/lib/libfaketimeMT.so.1
    CLOCK="LD_PRELOAD=$library FAKETIME_NO_CACHE=1 FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_DISABLE_SHM=1"
    for node; do
        cp /usr/lib/*/faketime/libfaketimeMT.so.1 "$WORK/$node$library" || fail "install the Debian package libfaketime"
        ln "$WORK/clock" "$WORK/$node/etc/faketimerc"
        tr ' ' '\n' <<<"$CLOCK" >"$WORK/$node/etc/sudo.env"
        echo 'Defaults env_file=/etc/sudo.env' >"$WORK/$node/etc/sudoers.d/clock"
        on "$node" sh -c "systemctl set-environment $CLOCK"
    done
}

set_day() {
    printf '+%04dd\n' "$1" | dd of="$WORK/clock" conv=notrunc status=none
}

# run_timer NODE NAME: systemd itself keeps the real clock, so the test starts what an active timer would.
run_timer() {
    # The reset lifts systemd's limit of five starts in ten seconds.
    on "$1" sh -c "systemctl is-active --quiet $2.timer && systemctl reset-failed $2.service && systemctl start $2.service" ||
        fail "$1: $2: $(on "$1" journalctl --no-pager -n 20 -u "$2")"
}

# The request in progress may still use the files from before a renewal, so this also waits for the next one.
wait_for_request_of_web() {
    local log=$HOME_DIR/web.log count deadline=$((SECONDS + STATE_SECONDS))
    count=$(grep -c OK "$log" || true)
    until [ "$(grep -c OK "$log")" -ge $((count + 2)) ]; do
        [ "$SECONDS" -lt "$deadline" ] || fail "a request has failed: $(tail -n 3 "$log")"
        sleep 0.2
    done
}

# copied_files_get WORDS: a client outside the containers, which has had these files since the first day.
copied_files_get() {
    local endpoints url said deadline=$((SECONDS + STATE_SECONDS)) library=(/usr/lib/*/faketime/libfaketimeMT.so.1)
    endpoints=$(sed -n 's/^ETCDCTL_ENDPOINTS=//p' "$WORK/copied/client.env")
    while [ "$SECONDS" -lt "$deadline" ]; do
        for url in ${endpoints//,/ }; do
            said=$(cd "$WORK/copied" && LD_PRELOAD=${library[0]} FAKETIME=$(cat "$WORK/clock") FAKETIME_DISABLE_SHM=1 \
                curl --silent --show-error --noproxy '*' --max-time 10 --cacert ca.crt --cert client.crt --key client.key \
                --connect-to "::$(address "$(grep -o 'db-.' <<<"$url")"):" "$url/v3/kv/put" --data '{"key":"L2NvcGllZC9h"}' 2>&1) || true
            [[ "$said" != *"$1"* ]] || return 0
        done
    done
    fail "the client with the first files got: $said"
}

upgrade_and_replace_a_host() {
    dpkg-deb --raw-extract "$HOME_DIR"/holdfast_*.deb "$WORK/next"
    { cat "$WORK/next/usr/bin/holdfast" && echo; } >"$WORK/next-server"
    use_package next
    operate 0 "is healthy" "$CLOCK provision deploy cluster.toml --trial 2s"
    copied_files_get revision

    reinstall db-4
    install_clock db-4
    delete_host db-1
    add_host db-4
    NODES=(db-2 db-3 db-4)
    operate 0 "The files of kube-apiserver, web and copied have other endpoints" "$CLOCK provision deploy cluster.toml --remove db-1"
}

three_years_pass_without_a_manual_step() {
    local day node
    set_day 0
    install_clock operator "${NODES[@]}"
    deploy_with_clients
    cp -r "$HOME_DIR/cluster.secrets/clients/copied" "$WORK"
    cat >"$HOME_DIR/web" <<'SCRIPT'
while . /srv/web/client.env && holdfast put /web/day "$(date +%F)" --dial-timeout=1m --command-timeout=1m; do
    sleep 0.3
done >/root/web.log 2>&1
SCRIPT
    on operator systemd-run --quiet --unit=web bash /root/web
    for ((day = 20; day <= 1100; day += 20)); do
        set_day "$day"
        for node in "${NODES[@]}"; do
            run_timer "$node" holdfast-cert-renew
        done
        run_timer operator "$WEB_TIMER"
        wait_for_request_of_web
        copied_files_get revision
    done
    on operator systemctl is-active --quiet web || fail "a request has failed: $(tail -n 3 "$HOME_DIR/web.log")"
    wait_for "$(date -d '+1100 days' +%Y)" db-2 holdfast get /web/day
    on operator systemctl stop web
    ok "$(grep -c OK "$HOME_DIR/web.log") requests in 1100 days, and none has failed"
    upgrade_and_replace_a_host
    copied_files_get revision
}

expired_members_are_repaired() {
    local node
    set_day 1160
    wait_for "its renewal is overdue" db-2 provision status
    set_day 1300
    for node in "${NODES[@]}"; do
        on "$node" systemctl restart --no-block holdfast
    done
    wait_for "3 of 3 voting members are healthy" db-2 provision members
    operate 0 "is healthy" "$CLOCK provision deploy cluster.toml"
    with_files /srv/web 1 "expired on" "$CLOCK holdfast get /web/day"
    with_files cluster.secrets/clients/web 0 OK "$CLOCK holdfast put /web/day 1300"
    copied_files_get revision
}

copied_files_end_only_with_their_revocation() {
    local backup
    on db-2 sh -c "$CLOCK provision backup create --local"
    backup=$(on db-2 sh -c "$CLOCK date +@%s")
    edit -z 's/\[\[clients\]\]\nname = "copied"\nwrite = [^\n]*\n//'
    operate 0 "delete the user copied" "$CLOCK provision deploy cluster.toml --allow revoke:copied"
    copied_files_get "permission denied"
    operate 0 "is restored" "$CLOCK provision deploy cluster.toml --restore $backup --confirm $(cluster_name)"
    copied_files_get "permission denied"
}
