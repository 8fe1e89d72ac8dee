# shellcheck shell=bash
# The scenarios of deploy/chains in which hosts with the CA's key are lost. No operator has a copy of it.

chain authority \
    first_host_is_lost_and_the_operator_has_kept_nothing \
    "renewal_brings_back_a_missing_key first_host_is_lost_and_the_operator_has_kept_nothing" \
    "damaged_keys_count_as_missing_and_are_replaced first_host_is_lost_and_the_operator_has_kept_nothing" \
    "rotation_survives_the_host_that_began_it first_host_is_lost_and_the_operator_has_kept_nothing" \
    "signer_that_missed_a_revocation_refuses rotation_survives_the_host_that_began_it" \
    "advice_leads_to_a_new_ca_if_the_key_is_gone signer_that_missed_a_revocation_refuses"

AUTHORITY=/etc/holdfast/pki/authority
COPY=/var/lib/holdfast/ca-copy.json
ROTATE="provision pki rotate-ca --cluster cluster.toml"

# expect_only_key FILE NODE...: each host has this key of a CA and no other, and signs.
expect_only_key() {
    local node
    for node in "${@:2}"; do
        cmp "$1" "$WORK/$node$AUTHORITY/ca.key" || fail "$node lacks the CA's key"
        [ "$(find "$WORK/$node$AUTHORITY" -name '*.key' | wc -l)" = 1 ] || fail "$node has kept another key"
        wait_for_state active "$node" holdfast-pki
    done
}

# lose_host LOST NEW: the file lists the new host instead.
lose_host() {
    kill_container "$1"
    reinstall "$2"
    delete_host "$1"
    add_host "$2"
    read -r -a NODES <<<"${NODES[*]/$1/} $2"
}

first_host_is_lost_and_the_operator_has_kept_nothing() {
    write_file_with_names
    edit 's/^\[deploy\]/&\nkeep_ca_copy = false/'
    printf '\n[[clients]]\nname = "web"\nwrite = ["/web/"]\n' >>"$HOME_DIR/cluster.toml"
    operate 0 "add the user web" "provision deploy cluster.toml"
    install_web
    rm -r "$HOME_DIR/cluster.secrets"
    cp "$WORK/db-1$AUTHORITY/ca.key" "$WORK/first.key"
    expect_only_key "$WORK/first.key" "${NODES[@]}"

    lose_host db-1 db-4
    expect 0 "is valid until" db-2 provision pki renew --all
    wait_for "is valid until" operator provision pki renew-client /srv/web --now
    expect 0 NT1. db-3 provision token create --allow db-9

    printf '\n[[clients]]\nname = "batch"\nread = ["/web/"]\n' >>"$HOME_DIR/cluster.toml"
    operate 0 "add the user batch" "provision deploy cluster.toml --remove db-1"
    said "If its disk may be in other hands"
    expect_only_key "$WORK/first.key" "${NODES[@]}"
    with_files /srv/web 0 OK "holdfast put /web/a 1"
    operate 0 "is valid until" "provision pki renew-client /srv/web --now"
    operate 0 "In sync" "provision deploy cluster.toml --plan"
}

renewal_brings_back_a_missing_key() {
    local node
    for node in db-3 db-4; do
        on "$node" sh -c "systemctl stop holdfast-pki && rm $AUTHORITY/ca.key $COPY"
    done
    for node in db-3 db-4; do
        expect 0 "" "$node" systemctl start holdfast-cert-renew
    done
    expect_only_key "$WORK/first.key" "${NODES[@]}"
}

damaged_keys_count_as_missing_and_are_replaced() {
    local node
    for node in db-3 db-4; do
        on "$node" systemctl stop holdfast-cert-renew.timer
        on "$node" truncate --size=100 "$AUTHORITY/ca.key" "$COPY"
    done
    operate 6 "a member lacks the CA's key" "provision status --cluster cluster.toml"
    operate 0 "" "provision deploy cluster.toml"
    expect_only_key "$WORK/first.key" "${NODES[@]}"
}

rotation_survives_the_host_that_began_it() {
    operate 7 Paused "$ROTATE"
    said "db-2: created a new CA"
    install_web
    cp "$WORK/db-2$AUTHORITY/next.key" "$WORK/second.key"

    lose_host db-2 db-5
    wait_for "is valid until" operator provision pki renew-client /srv/web --now
    operate 0 "is unfinished" "provision deploy cluster.toml --remove db-2"
    operate 0 "The CA and all keys are replaced" "$ROTATE --allow revoke:web"
    expect_only_key "$WORK/second.key" "${NODES[@]}"
    with_files /srv/web 0 OK "holdfast put /web/a 2"
}

signer_that_missed_a_revocation_refuses() {
    operate 0 "is valid until" "cp -r cluster.secrets/clients/batch /srv && provision pki renew-client /srv/batch --now"
    edit -z 's/\[\[clients\]\]\nname = "batch"\n[^\n]*\n//'
    on db-5 systemctl stop holdfast-cert-renew.timer
    operate 0 "delete the user batch" "provision deploy cluster.toml --skip db-5 --allow revoke:batch"
    operate 1 "db-5.$DOMAIN:2382: this certificate was revoked" "provision pki renew-client /srv/batch --now"
    expect 0 "" db-5 systemctl start holdfast-cert-renew.service holdfast-cert-renew.timer
    operate 1 "db-5.$DOMAIN:2382: the cluster's file has no client" "provision pki renew-client /srv/batch --now"
}

advice_leads_to_a_new_ca_if_the_key_is_gone() {
    # Without their timers, the two hosts do not get the key back.
    on db-4 sh -c "systemctl stop holdfast-cert-renew.timer && rm $AUTHORITY/ca.key $COPY"
    on db-5 sh -c "systemctl stop holdfast-cert-renew.timer && rm $AUTHORITY/ca.key $COPY"
    operate 6 "the loss of a minority of the hosts would take the CA" "provision status --cluster cluster.toml"

    lose_host db-3 db-1
    operate 8 "$ROTATE --remove db-3" "provision deploy cluster.toml --remove db-3"
    operate 7 Paused "$ROTATE --remove db-3"
    operate 0 "The CA and all keys are replaced" "$ROTATE --allow revoke:web --allow revoke:batch"
    # The second deployment has removed a host of this name.
    operate 0 "is healthy" "provision deploy cluster.toml --allow undo:2"
    expect_only_key "$WORK/db-4$AUTHORITY/ca.key" "${NODES[@]}"
    install_web
    with_files /srv/web 0 OK "holdfast put /web/a 3"
}
