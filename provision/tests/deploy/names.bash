# shellcheck shell=bash
# The scenarios of deploy/chains about the names and addresses at which applications reach a cluster.

chain names \
    certificates_have_the_full_name_and_no_floating_address \
    "address_that_members_cannot_reach_stops_no_command certificates_have_the_full_name_and_no_floating_address" \
    "name_is_taken_away_only_with_consent address_that_members_cannot_reach_stops_no_command" \
    "many_renewals_from_one_address_succeed certificates_have_the_full_name_and_no_floating_address"

FLOATING=$NETWORK.50
# Nothing listens there.
BALANCER=https://$NETWORK.51:443

certificates_have_the_full_name_and_no_floating_address() {
    echo "$(address db-1) db-1.$DOMAIN db-1" >"$WORK/db-1/etc/hosts"
    in_network db-1 ip address add "$FLOATING/32" dev host0
    write_file --hosts "${BY_ADDRESS[@]}"
    printf '\n[[clients]]\nname = "web_1@corp"\nwrite = ["/web/"]\n' >>"$HOME_DIR/cluster.toml"
    operate 0 "lasts as long as the CA" "provision deploy cluster.toml && cp -r cluster.secrets/clients/web_1@corp /srv/web"
    with_files /srv/web 0 OK "ETCDCTL_ENDPOINTS=https://db-1.$DOMAIN:2379 holdfast put /web/a 1"
    with_files /srv/web 1 "not $FLOATING" "ETCDCTL_ENDPOINTS=https://$FLOATING:2379 holdfast put /web/a 1"

    # The lookup now fails.
    : >"$WORK/db-1/etc/hosts"
    expect 0 "" db-1 provision pki renew --all
    expect 0 "db-1.$DOMAIN" db-1 provision pki status
}

address_that_members_cannot_reach_stops_no_command() {
    edit "s|^\[deploy\]|[listen]\nadvertise_client = [\"$BALANCER\"]\n\n&|"
    operate 0 "The files of web_1@corp have other endpoints" "provision deploy cluster.toml"
    operate 0 "" "provision restart --cluster cluster.toml"
    expect 0 "" db-2 provision defrag --now
    operate 0 Healthy "provision status --cluster cluster.toml"

    with_files /srv/web 0 OK "holdfast put /web/a 2"
    operate 0 ".timer renews it" "provision pki renew-client /srv/web --install"
    operate 0 "$BALANCER" "cat /srv/web/client.env"
    operate 0 "is valid until" "provision pki renew-client /srv/web --now"
}

name_is_taken_away_only_with_consent() {
    edit '/^advertise_client/d'
    operate 8 "--allow disable:tls.names" "provision deploy cluster.toml"
    operate 0 "is healthy" "provision deploy cluster.toml --allow disable:tls.names --allow undo:2"
    operate 0 "" "provision pki renew-client /srv/web"
    with_files /srv/web 0 OK "holdfast put /web/a 3"
}

many_renewals_from_one_address_succeed() {
    echo 'validity = "30d"' >>"$HOME_DIR/cluster.toml"
    operate 0 "issued a certificate for 30d" "provision deploy cluster.toml"
    operate 0 "valid until $(date -u -d '+30 days' +%Y-%m)" "provision pki renew-client /srv/web"
    operate 0 "" 'seq 30 | xargs -P 30 -I {} sh -c "cp -r /srv/web /srv/web-{} && provision pki renew-client /srv/web-{} --now"'
}
