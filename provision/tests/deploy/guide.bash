# shellcheck shell=bash
# The scenarios of deploy/chains that run the commands of docs/guides/deploy.md, and continue with that cluster.

chain guide \
    guide_creates_cluster \
    "examples_of_a_host_are_current guide_creates_cluster" \
    "client_certificate_is_issued_without_a_login guide_creates_cluster" \
    "new_quota_restarts_no_member guide_creates_cluster" \
    "second_run_changes_nothing guide_creates_cluster" \
    "hosts_get_what_is_rendered_from_a_parent guide_creates_cluster"

GUIDE=$TOP/docs/guides/deploy.md

# Runs the commands of the guide, each in the environment that the earlier ones leave. The guide has addresses
# instead of DNS names.
guide_creates_cluster() {
    local line prefix='' began node leader
    rm -rf "$HOME_DIR"/cluster.*
    for node in "${NODES[@]}"; do
        offer_security_update "$node"
    done
    while read -r -u 3 line; do
        began=$SECONDS
        [[ "$line" != *update-os* ]] || leader=$(leader_name)
        operate 0 "" "$prefix$line"
        case $line in
        "provision init-config"*)
            grep -q '^packages = \["holdfast_' "$HOME_DIR/cluster.toml" || fail "the package's path is not relative"
            adapt_to_containers
            ;;
        "provision deploy cluster.toml")
            said "read it through every member"
            said "https://$NETWORK.3:2379"
            matches_example deploy.md deploy
            echo "figure: three fresh hosts became a healthy cluster in $((SECONDS - began)) s"
            ;;
        ". "*)
            prefix="$line && "
            install -m 0755 "$ETCD_DIR/etcdctl" "$WORK/operator/usr/bin/etcdctl"
            operate 0 "Status: true" "${prefix}etcdctl auth status --command-timeout=${STATE_SECONDS}s"
            start_writer_as_root
            ;;
        "provision status"*)
            said "3 of 3 members serving"
            matches_example deploy.md status
            ;;
        "provision backup list"*) said "1 backup in" ;;
        "provision update-os"*)
            [[ "$(tail -n 1 <<<"$OUTPUT")" == *"$leader: rebooted"* ]] || fail "$leader was not last: $OUTPUT"
            ;;
        esac
    done 3< <(sed -n '/^```sh$/,/^```$/{/^```/d;s/ *#.*//;p}' "$GUIDE")
    said "In sync"
    for node in "${NODES[@]}"; do
        wait_for_reboot "$node"
        [ "$(installed_version "$node" test-fix)" = 2 ] || fail "$node was not updated"
    done
    operate 0 "##### db-3" "grep '^#' holdfast-report-cluster-*.txt"
    expect 0 world db-2 holdfast get hello
    expect 0 "holdfast-backup.timer: active" db-3 provision status
    expect 0 "no valid token" db-1 provision token list
    operate 1 "" "holdfast get hello --endpoints https://$NETWORK.1:2379 --cacert cluster.secrets/client/ca.crt"
    operate 0 "" '[ -z "$(find cluster.secrets -perm /077 -not -name .gitignore)" ]'
}

client_certificate_is_issued_without_a_login() {
    local issue="provision pki issue --cluster cluster.toml --out issued --role client --common-name root --validity 30d"
    operate 3 "requires the name of the client's user" "${issue/--common-name root/}"
    operate 0 "client is valid until" "$issue"
    operate 0 world "holdfast get hello --endpoints https://$NETWORK.2:2379 --command-timeout=${STATE_SECONDS}s \
        --dial-timeout=${STATE_SECONDS}s --cacert issued/ca.crt --cert issued/client.crt --key issued/client.key"
    operate 0 "" '[ -z "$(find issued -perm /077 -not -name .gitignore)" ]'
    operate 3 "already exists" "$issue"
    expect 2 "" db-1 sh -c 'ls -d /run/provision/client.*'
}

new_quota_restarts_no_member() {
    local before began node
    before=$(server_processes)
    # With the default pause, for which only a restart waits.
    edit 's/^\(# \)\?quota = .*/quota = "1GiB"/; /^pause = /d'
    began=$SECONDS
    operate 0 "apply the configuration, reload the member" "provision deploy cluster.toml"
    echo "figure: a new quota reached three hosts in $((SECONDS - began)) s"
    [ "$before" = "$(server_processes)" ] || fail "a member was restarted"
    for node in "${NODES[@]}"; do
        expect 0 '"dbSizeQuota":1073741824' "$node" holdfast status -w json
    done

    expect 0 "" db-2 sh -c 'sed -i s/1GiB/512MiB/ /etc/holdfast/provision.toml && systemctl reload holdfast'
    expect 0 "1GiB on db-1, 512MiB on db-2" db-1 provision status
    expect 0 "" db-2 sh -c 'sed -i s/512MiB/1GiB/ /etc/holdfast/provision.toml && systemctl reload holdfast'
}

second_run_changes_nothing() {
    local before
    before=$(fingerprint)
    operate 0 '"changed":0' "provision deploy cluster.toml --json"
    [ "$before" = "$(fingerprint)" ] || fail "the second run changed a host"
    operate 0 '"host":"db-2"' "provision status --cluster cluster.toml --json"
    edit "s/^address = \"$NETWORK.3\"/address = \"$NETWORK.33\"/"
    operate 8 "db-3: the cluster knows it as https://$NETWORK.3:2380" "provision deploy cluster.toml"
    edit "s/$NETWORK.33/$NETWORK.3/"
}

hosts_get_what_is_rendered_from_a_parent() {
    local exporter=/var/lib/prometheus/node-exporter node path
    mkdir "$HOME_DIR/shared"
    grep '^packages = ' "$HOME_DIR/cluster.toml" | sed 's|^|deploy.|; s|\["|&../|' >"$HOME_DIR/shared/common.toml"
    edit '/^packages = /d; 1i like = "shared/common.toml"'
    operate 0 "In sync" "provision deploy cluster.toml --plan"

    echo 'defrag.on_calendar = "Sat 04:00 UTC"' >>"$HOME_DIR/shared/common.toml"
    operate 0 '-> "Sat 04:00 UTC" (shared/common.toml)' "provision deploy cluster.toml"
    operate 0 "" "provision render --cluster cluster.toml --out rendered"
    diff --recursive --exclude=.checksums --exclude=tls "$HOME_DIR"/{rendered/,cluster.}monitoring
    # A member's cluster.env also records that it has joined.
    for node in "${NODES[@]}"; do
        while read -r -u 3 path; do
            on "$node" cat "/$path" | diff - "$HOME_DIR/rendered/$node/$path" || fail "/$path differs on $node"
        done 3< <(find "$HOME_DIR/rendered/$node" -type f ! -name cluster.env -printf '%P\n')
    done

    on db-2 mkdir -p "$exporter"
    operate 0 "have no data from db-1, db-3" "provision deploy cluster.toml"
    expect 0 "" db-2 systemctl start holdfast-metrics.service
    expect 0 "holdfast_backups{" db-2 cat "$exporter/holdfast.prom"
    grep -q db-2 "$HOME_DIR/cluster.monitoring/hosts.yml" || fail "Prometheus would not scrape db-2"
}
