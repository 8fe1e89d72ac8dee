# shellcheck shell=bash
# The scenarios of deploy/chains that start from the real package of the previous release, which
# tests/tools/build-previous-release builds. PREVIOUS_PACKAGE names the package of another release.

# switch_operator_to PACKAGE: the operator runs its provision, and has no other package in the home directory.
switch_operator_to() {
    rm -f "$HOME_DIR"/holdfast_*.deb
    cp "$1" "$HOME_DIR"
    dpkg-deb --extract "$1" "$WORK/operator"
}

# expect_version VERSION: all hosts have this package, and none of its services runs a binary that was replaced.
expect_version() {
    local node
    for node in "${NODES[@]}"; do
        expect 0 "Version: $1" "$node" dpkg --status holdfast
        expect_installed_binary "$node" holdfast /usr/bin/holdfast
        # The previous release has no archive by default.
        [ "$1" = "$(dpkg-deb --field "$PREVIOUS_PACKAGE" Version)" ] || expect_installed_binary "$node" holdfast-archive /usr/bin/provision
    done
    expect_installed_binary db-1 holdfast-pki /usr/bin/provision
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

# name_package FILE
name_package() {
    edit "s/^packages = .*/packages = [\"${1##*/}\"]/"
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

# expect_changes_are_refused CODE WORDS [COMMAND...]: also tries the commands that every release has.
expect_changes_are_refused() {
    local before command
    before=$(settings_and_servers)
    for command in "deploy cluster.toml" "deploy cluster.toml --restore latest --confirm $CLUSTER_NAME" \
        "recover --cluster cluster.toml --confirm $CLUSTER_NAME" "teardown cluster.toml --confirm $CLUSTER_NAME" \
        "pki rotate-ca --cluster cluster.toml" "pki issue --cluster cluster.toml --out new --role client --common-name root" \
        "update-os --cluster cluster.toml" "${@:3}"; do
        operate "$1" "$2" "provision $command"
    done
    [ "$before" = "$(settings_and_servers)" ] || fail "a refused command changed a host"
}

previous_release_serves_a_writer() {
    PREVIOUS_PACKAGE=$(previous_package)
    mkdir "$WORK/current"
    mv "$HOME_DIR"/holdfast_*.deb "$WORK/current"
    switch_operator_to "$PREVIOUS_PACKAGE"
    deploy_with_bucket credential:s3
    expect_version "$(dpkg-deb --field "$PREVIOUS_PACKAGE" Version)"
}

# The operator's machine is often upgraded before the hosts.
hosts_of_the_previous_release_are_shown_but_not_changed() {
    local release
    release=$(dpkg-deb --field "$PREVIOUS_PACKAGE" Version | cut -d + -f 1)
    dpkg-deb --extract "$WORK"/current/*.deb "$WORK/operator"
    operate 0 "=== db-3, as its release $release reports it" "provision status --cluster cluster.toml"
    said "holdfast-backup.timer: active"
    operate 0 '"db-3":{"exit":0,"result":{' "provision status --cluster cluster.toml --json"
    operate 0 "3 of 3 voting members are healthy" "provision members --cluster cluster.toml"
    operate 0 "1 backup in" "provision backup list --cluster cluster.toml"

    expect_changes_are_refused 8 "its provision is of release $release" \
        {restart,defrag,"pki renew --all","check --fix","backup create"}" --cluster cluster.toml"

    # A recovery enables no authentication, so it needs no choice about that.
    cp "$WORK"/current/*.deb "$HOME_DIR/current.deb"
    name_package current.deb
    operate 4 "restart with version" "provision recover --cluster cluster.toml --plan"
}

previous_release_is_upgraded_under_load() {
    local version
    version=$(dpkg-deb --field "$WORK"/current/*.deb Version)
    switch_operator_to "$WORK"/current/*.deb
    name_package "$WORK"/current/*.deb
    operate 8 "tls.require_users = false" "provision deploy cluster.toml"
    said "[[clients]]"
    edit 's/^\[tls\]/&\nrequire_users = true/'
    operate 0 "enable authentication" "provision deploy cluster.toml"
    expect_version "$version"
    operate 0 "In sync" "provision deploy cluster.toml --plan --strict"
    expect_only_key "$HOME_DIR/cluster.secrets/ca.key" "${NODES[@]}"
    wait_for_writes
    operate 0 "$version" "provision status --cluster cluster.toml"
    operate 0 '"changed":0' "provision deploy cluster.toml --json"
}

# A colleague or a CI job may still have the previous release, with either package.
previous_provision_does_not_change_upgraded_hosts() {
    local before
    cp "$HOME_DIR/cluster.toml" "$WORK/cluster.toml"
    edit '/^require_users = /d'
    dpkg-deb --extract "$PREVIOUS_PACKAGE" "$WORK/operator"
    expect_changes_are_refused 3 "its provision is of another version"
    operate 0 "3 of 3 members serving" "provision status --cluster cluster.toml"

    before=$(settings_and_servers)
    cp "$PREVIOUS_PACKAGE" "$HOME_DIR/previous.deb"
    name_package previous.deb
    operate 8 " --downgrade" "provision deploy cluster.toml"
    [ "$before" = "$(settings_and_servers)" ] || fail "a refused deployment changed a host"

    cp "$WORK/cluster.toml" "$HOME_DIR/cluster.toml"
    dpkg-deb --extract "$WORK"/current/*.deb "$WORK/operator"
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

upgraded_member_does_not_start_without_data() {
    on db-3 sh -c 'systemctl stop holdfast && rm -r /var/lib/holdfast/member'
    expect_refusal_without_data db-3
    operate 0 "is healthy" "provision deploy cluster.toml"
}

# The hosts have a key in their settings that the previous release does not know.
advice_takes_the_cluster_back() {
    local steps
    cp "$PREVIOUS_PACKAGE" "$HOME_DIR/previous.deb"
    name_package previous.deb
    operate 8 " --downgrade" "provision deploy cluster.toml"
    operate 4 "db-3: remove tls.require_users" "provision deploy cluster.toml --downgrade --plan"
    operate 7 "remove tls.require_users from cluster.toml" "provision deploy cluster.toml --downgrade"
    steps=$(sed -n 's/^hint: \(unpack the package\|then run\): //p' <<<"$OUTPUT")

    edit '/^require_users = /d'
    operate 0 "is healthy" "set -e; $steps"
    expect_version "$(dpkg-deb --field "$PREVIOUS_PACKAGE" Version)"
    wait_for_writes
}

recovery_upgrades_hosts_of_the_previous_release() {
    verify_writes
    discard db-3
    wait_for OK db-1 holdfast put precious kept
    expect 0 kept db-1 holdfast get precious
    reinstall db-2 db-3
    operate 8 "db-1: its provision is of release" "provision recover --cluster cluster.toml --confirm $CLUSTER_NAME"

    name_package "$WORK"/current/*.deb
    operate 0 "db-1: install version" "provision recover --cluster cluster.toml --confirm $CLUSTER_NAME"
    expect 0 kept db-3 holdfast get precious
    expect_version "$(dpkg-deb --field "$WORK"/current/*.deb Version)"
}
