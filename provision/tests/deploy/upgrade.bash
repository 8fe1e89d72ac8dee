# shellcheck shell=bash
# The scenarios of deploy/chains that start from the real package of the previous release, which
# tests/tools/build-previous-release builds. PREVIOUS_PACKAGE names the package of another release.

chain upgrade \
    previous_release_serves_a_writer \
    "hosts_of_the_previous_release_are_shown_but_not_changed previous_release_serves_a_writer" \
    "previous_release_is_upgraded_under_load previous_release_serves_a_writer" \
    "previous_provision_does_not_change_upgraded_hosts previous_release_is_upgraded_under_load" \
    "encryption_applies_after_the_upgrade previous_release_is_upgraded_under_load" \
    "advice_takes_the_cluster_back previous_release_is_upgraded_under_load" \
    "recovery_upgrades_hosts_of_the_previous_release advice_takes_the_cluster_back"

# switch_operator_to previous|current: the operator runs the provision of that package.
switch_operator_to() {
    dpkg-deb --extract "$HOME_DIR/$1.deb" "$WORK/operator"
}

# name_package previous|current
name_package() {
    edit "s/^packages = .*/packages = [\"$1.deb\"]/"
}

# version_of previous|current
version_of() {
    dpkg-deb --field "$HOME_DIR/$1.deb" Version
}

# release_of previous|current
release_of() {
    version_of "$1" | cut -d + -f 1
}

# expect_package previous|current: all hosts have it, and none of its services runs a binary that was replaced.
expect_package() {
    local node
    for node in "${NODES[@]}"; do
        expect 0 "Version: $(version_of "$1")" "$node" dpkg --status holdfast
        expect_installed_binary "$node" holdfast /usr/bin/holdfast
        expect_installed_binary "$node" holdfast-archive /usr/bin/provision
        expect_installed_binary "$node" holdfast-pki /usr/bin/provision
    done
}

# expect_installed_binary NODE UNIT FILE
expect_installed_binary() {
    wait_for same "$1" sh -c 'cmp -s "/proc/$(systemctl show --property=MainPID --value "$0")/exe" "$1" && echo same' "$2" "$3"
}

# archive_value VALUE: writes it, and restarts the archivers, which then store all that they have.
archive_value() {
    local node
    expect 0 OK db-2 holdfast put secret "$1"
    for node in "${NODES[@]}"; do
        expect 0 "" "$node" systemctl restart holdfast-archive
    done
}

# bucket_shows TEXT: whether an object has the text in clear, compressed or not.
bucket_shows() {
    find "$WORK/operator/srv/s3/backups" -type f -exec gunzip --force --stdout {} + >"$WORK/bucket" 2>/dev/null || true
    grep -aqF "$1" "$WORK/bucket"
}

# What a refused command must leave alone on all hosts.
settings_and_servers() {
    local node
    for node in "${NODES[@]}"; do
        on "$node" find /etc/holdfast /etc/systemd/system /usr/bin /var/lib/provision -maxdepth 1 -type f -not -name clock.json \
            -printf '%p %T@\n' | sort
        on "$node" systemctl show --property=MainPID,UnitFileState holdfast
    done
}

# expect_refusals WORDS COMMAND...
expect_refusals() {
    local before command
    before=$(settings_and_servers)
    for command in "${@:2}"; do
        operate 8 "$1" "provision $command"
    done
    [ "$before" = "$(settings_and_servers)" ] || fail "a refused command changed a host"
}

# The file has the default settings, and a bucket.
previous_release_serves_a_writer() {
    mv "$HOME_DIR"/holdfast_*.deb "$HOME_DIR/current.deb"
    cp "$(previous_package)" "$HOME_DIR"
    ln "$HOME_DIR"/holdfast_*.deb "$HOME_DIR/previous.deb"
    switch_operator_to previous
    write_file_with_bucket credential:s3
    name_package previous
    CLUSTER_NAME=$(cluster_name)
    deploy_and_start_writer
    expect_package previous
}

# The operator's machine is often upgraded before the hosts.
hosts_of_the_previous_release_are_shown_but_not_changed() {
    switch_operator_to current
    operate 0 "=== db-3, as its release $(release_of previous) reports it" "provision status --cluster cluster.toml"
    said "holdfast-backup.timer: active"
    operate 0 '"db-3":{"exit":0,"result":{' "provision status --cluster cluster.toml --json"
    operate 0 "3 of 3 voting members are healthy" "provision members --cluster cluster.toml"
    operate 0 "1 backup in" "provision backup list --cluster cluster.toml"

    expect_refusals "its provision is of release $(release_of previous)" \
        "deploy cluster.toml" {"deploy cluster.toml --restore latest","teardown cluster.toml"}" --confirm $CLUSTER_NAME" \
        {"recover --confirm $CLUSTER_NAME","pki issue --out new --role client --common-name root"}" --cluster cluster.toml" \
        {restart,defrag,update-os,"pki rotate-ca","pki renew --all","check --fix","backup create"}" --cluster cluster.toml"

    name_package current
    operate 4 "restart with version" "provision recover --cluster cluster.toml --plan"
}

previous_release_is_upgraded_under_load() {
    switch_operator_to current
    name_package current
    operate 0 "is healthy" "provision deploy cluster.toml"
    expect_package current
    operate 0 "In sync" "provision deploy cluster.toml --plan --strict"
    expect_only_key "$HOME_DIR/cluster.secrets/ca.key" "${NODES[@]}"
    expect 0 "Status: true" db-2 holdfast auth status
    wait_for_writes
    operate 0 "$(version_of current)" "provision status --cluster cluster.toml"
    operate 0 '"changed":0' "provision deploy cluster.toml --json"
}

# A colleague or a CI job may still have the previous release, with either package.
previous_provision_does_not_change_upgraded_hosts() {
    switch_operator_to previous
    operate 0 "=== db-3, as its release $(release_of current) reports it" "provision status --cluster cluster.toml"
    expect_refusals "its provision is of release $(release_of current)" "deploy cluster.toml"
    name_package previous
    expect_refusals " --downgrade" "deploy cluster.toml"

    name_package current
    switch_operator_to current
}

encryption_applies_after_the_upgrade() {
    local key
    wait_for "any second from" "$(leader_name)" provision status
    archive_value written-before-encryption
    bucket_shows written-before-encryption || fail "the archive lacks a value"
    operate 0 age1 "provision backup keygen --out backup.key"
    key=$(grep -om 1 'age1[a-z0-9]*' <<<"$OUTPUT" | head -n 1)
    edit "s/encrypt_to = \\[]/encrypt_to = [\"$key\"]/"
    operate 0 "is healthy" "provision deploy cluster.toml"
    expect 0 OK db-2 holdfast put secret written-after-encryption
    wait_for found operator sh -c 'grep -rlaq age-encryption.org /srv/s3/backups/log && echo found'
    archive_value also-written-after-encryption
    ! bucket_shows written-after-encryption || fail "the bucket has a value in clear text"
}

advice_takes_the_cluster_back() {
    local steps
    name_package previous
    expect_refusals " --downgrade" "deploy cluster.toml"
    expect_refusals "only the provision of release $(release_of previous)" "deploy cluster.toml --downgrade"
    steps=$(sed -n 's/^hint: \(unpack the package\|then run\): //p' <<<"$OUTPUT")

    # For the next scenario, the previous release also issues the files of an application.
    printf '\n[[clients]]\nname = "web"\nwrite = ["/web/"]\n' >>"$HOME_DIR/cluster.toml"
    operate 0 "is healthy" "set -e; $steps; cp -r cluster.secrets/clients/web /srv"
    expect_package previous
    wait_for_writes
}

recovery_upgrades_hosts_of_the_previous_release() {
    finish_writes
    discard db-3
    wait_for OK db-1 holdfast put precious kept
    expect 0 kept db-1 holdfast get precious
    reinstall db-2 db-3
    operate 8 "db-1: its provision is of release" "provision recover --cluster cluster.toml --confirm $CLUSTER_NAME"

    name_package current
    operate 0 "db-1: install version" "provision recover --cluster cluster.toml --confirm $CLUSTER_NAME"
    expect 0 kept db-3 holdfast get precious
    expect_package current
    wait_for "is valid until" operator provision pki renew-client /srv/web --now
    with_files /srv/web 0 OK "holdfast put /web/a 1"
}
