# shellcheck shell=bash
# The scenarios of deploy-in-containers about a running cluster: mistakes in its file, and everyday operations.

# deploy_with_line CODE WORDS LINE: deploys with one more setting for all hosts, and removes it from the file again.
deploy_with_line() {
    edit "1i $3"
    operate "$1" "$2" "provision deploy cluster.toml"
    edit 1d
}

mistakes_do_not_hurt_the_cluster() {
    cluster_is_created_with_dns_names
    deploy_with_line 8 "MAX_CONCURRENT_STREAMS" 'server.flags.max-concurrent-streams = "1,000"'
    deploy_with_line 8 "did you mean" 'server.flags.watch-progres-notify-interval = "5s"'
    deploy_with_line 8 "an address of db-1" "listen.metrics = [\"http://$NETWORK.1:2381\"]"
    deploy_with_line 7 "were rolled back" 'server.flags.client-crl-file = "/etc/passwd"'
    wait_for "3 of 3 voting members are healthy" db-1 provision members
    operate 8 "--accept-cluster" "sed 's/^token = .*/token = \"staging\"/' cluster.toml >staging.toml && provision deploy staging.toml"
    operate 8 "this file is for staging" "provision teardown staging.toml --confirm staging"

    on db-2 systemd-run --quiet --unit=other-run flock /run/provision/run.lock sleep infinity
    wait_for held db-2 sh -c 'flock -n /run/provision/run.lock true || echo held'
    operate 5 "another run" "provision deploy cluster.toml --wait 1s"
    operate 0 "In sync" "provision deploy cluster.toml --plan"
    on db-2 systemctl stop other-run

    on db-3 systemctl stop ssh
    operate 1 "--skip" "provision deploy cluster.toml"
    operate 0 "Skipped: db-3" "provision deploy cluster.toml --skip db-3"
    operate 0 "db-3" "cat cluster.secrets/client/client.env"
    on db-3 systemctl start ssh
}

operations_need_no_login() {
    local leader name
    require curl curl
    curl --silent --fail --noproxy '*' --output /dev/null "http://$(address db-2):2381/metrics" || fail "no metrics"
    operate 0 "3 of 3 members serving" "provision status --cluster cluster.toml"
    operate 0 "3 of 3 voting members" "provision members --cluster cluster.toml"
    operate 0 "=== db-3" "provision check --cluster=cluster.toml"
    operate 0 "db-3" "provision defrag --cluster cluster.toml --now"
    operate 0 '"made":4' "provision --json pki renew --all --cluster cluster.toml"
    operate 0 "days left" "provision pki status --cluster cluster.toml"
    leader=$(leader_name)
    operate 0 "restarted" "provision restart --cluster cluster.toml"
    [ "$(grep '^===' <<<"$OUTPUT" | tail -n 1)" = "=== $leader" ] || fail "$leader was not last: $OUTPUT"

    on db-2 sh -c 'flock /var/lib/provision/maintenance/lock sleep 3 & sleep 1; systemctl start holdfast-backup; wait'
    expect 0 "saved" db-2 journalctl -u holdfast-backup

    name=$(sed -n 's/^token = "\([^"]*\)".*/\1/p' "$HOME_DIR/cluster.toml")
    operate 0 "made a last backup" "provision teardown cluster.toml --confirm $name"
    operate 6 "0 of 3 members serving" "provision status --cluster cluster.toml"
    operate 0 "is healthy" "provision deploy cluster.toml"
    wait_for "is valid until" db-2 provision pki renew --all
}
