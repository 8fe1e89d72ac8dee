# shellcheck shell=bash
# The scenarios of deploy/chains in which a store without TLS is secured. The chain secure keeps a plain port while a
# client writes. The chain open locks the clients out at once.

chain secure \
    open_cluster_serves_a_writer \
    "open_cluster_needs_a_choice open_cluster_serves_a_writer" \
    "cluster_is_secured_despite_interruptions open_cluster_needs_a_choice" \
    "plain_port_is_closed_after_the_application_has_moved cluster_is_secured_despite_interruptions" \
    "secured_cluster_is_recovered plain_port_is_closed_after_the_application_has_moved"
chain open \
    open_cluster_is_recovered_after_the_choice \
    "cluster_is_secured_with_own_certificates open_cluster_is_recovered_after_the_choice" \
    private_host_is_secured_before_it_grows

PLAIN_ENDPOINTS=http://db-1.$DOMAIN:2379,http://db-2.$DOMAIN:2379,http://db-3.$DOMAIN:2379
WEB_FILES=/root/cluster.secrets/clients/web

# point_writer_at LINE: the writer runs this line of shell before each write.
point_writer_at() {
    mkdir -p "$WORK/operator/srv/writer"
    echo "$1" >"$WORK/operator/srv/writer/new"
    mv "$WORK/operator/srv/writer/"{new,client.env}
}

# report_failed_writes WHEN: the number since the last report.
report_failed_writes() {
    local failed all
    wait_for_writes
    failed=$(wc -l <"$WORK/writer.failed")
    all=$((failed + $(wc -l <"$WORK/acknowledged")))
    echo "figure: $((failed - ${FAILED_WRITES:-0})) of $((all - ${ALL_WRITES:-0})) writes failed $1"
    FAILED_WRITES=$failed ALL_WRITES=$all
}

# stranger CODE WORDS: a client without files reads a key from each member.
stranger() {
    local node
    for node in "${NODES[@]}"; do
        operate "$1" "$2" "holdfast --endpoints http://$(address "$node"):2379 get canary"
    done
}

has_plain_peer_port() {
    curl --silent --fail --noproxy '*' --output /dev/null "http://$(address "$1"):2380/members"
}

expect_two_choices() {
    operate 8 "[[clients]]" "$1"
    said "listen.accept_unauthenticated = true"
}

deploy_open_cluster() {
    write_file_with_names
    edit '1i listen.accept_unauthenticated = true'
    operate 0 "http://db-3.$DOMAIN:2379" "provision deploy cluster.toml"
    expect 0 OK db-1 holdfast put canary alive
}

open_cluster_serves_a_writer() {
    deploy_open_cluster
    has_plain_peer_port db-2 || fail "the peer port does not respond"

    point_writer_at "export ETCDCTL_ENDPOINTS=$PLAIN_ENDPOINTS"
    start_writer_with /srv/writer /web/load/
    wait_for_writes
}

open_cluster_needs_a_choice() {
    local before
    before=$(server_processes)
    edit '1d; s/^# mode = .*/mode = "off"/'
    expect_two_choices "provision deploy cluster.toml"
    edit '/^mode = "off"/d'
    expect_two_choices "provision deploy cluster.toml --plan"

    printf '\n[[clients]]\nname = "web"\nwrite = ["/web/"]\n' >>"$HOME_DIR/cluster.toml"
    operate 8 "provision deploy cluster.toml --allow disable:tls.plain" "provision deploy cluster.toml"
    [ "$before" = "$(server_processes)" ] || fail "a refused run restarted a member"
    edit '1i listen.accept_unauthenticated = true'
    edit 's/^\[tls\]/&\nplain = ["client"]/'
}

# The commands and jobs of each host work, whichever round it has reached.
hosts_work_in_their_round() {
    local node
    # A command that the interrupted run has started ends first.
    for node in "${NODES[@]}"; do
        wait_for idle "$node" sh -c 'pgrep -f "[p]rovision --json" >/dev/null || echo idle'
    done
    for node in "${NODES[@]}"; do
        expect 0 "3 of 3 voting members are healthy" "$node" provision members
        wait_for "3 of 3 members answer" "$node" provision status
        expect 0 "" "$node" systemctl start holdfast-backup holdfast-defrag
    done
    stranger 0 alive
}

cluster_is_secured_despite_interruptions() {
    interrupt 1 '^changed +config .*round 1'
    report_failed_writes "until the first interruption"
    hosts_work_in_their_round
    operate 4 "round 2 of 2" "provision deploy cluster.toml --plan"

    interrupt 1 '^changed +config .*round 2'
    hosts_work_in_their_round
    operate 0 "add the user web" "provision deploy cluster.toml"
    [[ "$OUTPUT" != *"enable authentication"* ]] || fail "the plain clients are locked out: $OUTPUT"
    report_failed_writes "until the end of the second round"

    stranger 0 alive
    ! has_plain_peer_port db-2 || fail "the peer port serves strangers"
    operate 0 "In sync" "provision deploy cluster.toml --plan"
    operate 0 "3 of 3 members serving" "provision status --cluster cluster.toml"
}

plain_port_is_closed_after_the_application_has_moved() {
    point_writer_at ". $WEB_FILES/client.env"
    wait_for_writes
    edit '/^listen.accept_unauthenticated/d; /^plain = /d'
    operate 8 "--allow disable:tls.plain" "provision deploy cluster.toml"
    operate 0 "enable authentication" "provision deploy cluster.toml --allow disable:tls.plain"
    report_failed_writes "while the plain port was closed"

    stranger 1 ""
    with_files "$WEB_FILES" 1 "permission denied" "holdfast get canary"
    operate 0 "3 of 3 members serving" "provision status --cluster cluster.toml"
    operate 0 "In sync" "provision deploy cluster.toml --plan"
}

# The hosts' records still have the http URLs.
secured_cluster_is_recovered() {
    finish_writes
    on db-1 systemctl stop holdfast
    wait_for "2 of 3 members" db-1 provision status
    reinstall db-2 db-3
    operate 0 "is healthy" "provision recover --cluster cluster.toml --confirm $(cluster_name)"
    expect 0 alive db-3 holdfast get canary
    stranger 1 ""
}

# A recovery keeps the settings of the members, also if the operator has chosen to secure them.
open_cluster_is_recovered_after_the_choice() {
    deploy_open_cluster
    reinstall db-2 db-3

    edit '1d'
    expect_two_choices "provision recover --cluster cluster.toml"
    edit 's/^# mode = /mode = /'
    operate 0 "" "provision recover --cluster cluster.toml --confirm $(cluster_name)"
    stranger 0 alive
    operate 0 alive ". cluster.secrets/client/client.env && holdfast get canary"
}

# install_own_certificate NODE ROLE COMMON-NAME: signed by the CA in $WORK.
install_own_certificate() {
    local file=$WORK/$1/etc/holdfast/pki/$2
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$3" -days 90 \
        -CA "$WORK/ca.crt" -CAkey "$WORK/ca.key" -addext basicConstraints=CA:FALSE \
        -addext extendedKeyUsage=serverAuth,clientAuth -addext "subjectAltName=DNS:$1.$DOMAIN,IP:$(address "$1")" \
        -keyout "$file.key" -out "$file.crt" 2>/dev/null
}

cluster_is_secured_with_own_certificates() {
    local node
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -days 365 \
        -keyout "$WORK/ca.key" -out "$WORK/ca.crt" 2>/dev/null
    edit 's/^mode = "cluster-ca"/mode = "files"/; 1i server.flags.peer-cert-allowed-cn = "member"'
    operate 2 "Nothing was changed" "provision deploy cluster.toml --allow disable:tls.plain"

    for node in "${NODES[@]}"; do
        install -D "$WORK/ca.crt" "$WORK/$node/etc/holdfast/pki/ca.crt"
        install_own_certificate "$node" server "$node"
        install_own_certificate "$node" peer member
        install_own_certificate "$node" client root
        on "$node" sh -c 'cd /etc/holdfast/pki && chown -R root:holdfast . && chmod 0640 ./*'
    done
    operate 0 "round 2 of 2" "provision deploy cluster.toml --allow disable:tls.plain"
    said "enable authentication"
    stranger 1 ""
    expect 0 alive db-3 holdfast get canary
}

choose_tls_in_imported_file() {
    edit '/accept_unauthenticated/d; /^\[tls\]/,/^$/s/^mode = "off"/mode = "cluster-ca"/'
}

private_host_is_secured_before_it_grows() {
    reinstall "${NODES[@]}"
    install_package db-1
    printf '%s\n' 'listen.accept_unauthenticated = true' "preflight.skip = $(skipped_checks)" >"$WORK/db-1$HOST_FILE"
    expect 0 "" db-1 provision bootstrap
    expect 0 OK db-1 holdfast put canary alive

    rm -rf "$HOME_DIR"/cluster.*
    import_single_host
    add_host db-2 "$(address db-2)"
    add_host db-3 "$(address db-3)"
    expect_two_choices "provision deploy cluster.toml"
    choose_tls_in_imported_file
    operate 0 "enable authentication" "provision deploy cluster.toml --allow disable:tls.plain"
    stranger 1 ""
    expect 0 alive db-3 holdfast get canary
}

adopted_cluster_is_secured() {
    local node
    choose_tls_in_imported_file
    operate 0 "round 2 of 2" "provision deploy cluster.toml --allow disable:tls.plain"
    said "enable authentication"
    stranger 1 ""
    for node in "${NODES[@]}"; do
        expect 0 "written by etcd" "$node" holdfast get of-etcd
        expect 0 "https://$(address "$node"):2380" db-1 provision members
    done
    operate 0 "Nothing changed" "provision deploy cluster.toml"
}
