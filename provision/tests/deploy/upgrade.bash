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

previous_release_is_upgraded_under_load() {
    local version
    PREVIOUS_PACKAGE=$(previous_package)
    mkdir "$WORK/current"
    mv "$HOME_DIR"/holdfast_*.deb "$WORK/current"
    version=$(dpkg-deb --field "$WORK"/current/*.deb Version)
    switch_operator_to "$PREVIOUS_PACKAGE"
    deploy_with_bucket credential:s3
    expect_version "$(dpkg-deb --field "$PREVIOUS_PACKAGE" Version)"

    switch_operator_to "$WORK"/current/*.deb
    edit "s/^packages = .*/packages = [\"$(basename "$WORK"/current/*.deb)\"]/"
    operate 8 "tls.require_users = false" "provision deploy cluster.toml"
    said "[[clients]]"
    edit 's/^\[tls\]/&\nrequire_users = true/'
    operate 0 "enable authentication" "provision deploy cluster.toml"
    expect_version "$version"
    expect_only_key "$HOME_DIR/cluster.secrets/ca.key" "${NODES[@]}"
    wait_for_writes
    operate 0 "$version" "provision status --cluster cluster.toml"
    operate 0 '"changed":0' "provision deploy cluster.toml --json"
}

# expect_plans_are_understood QUOTA PACKAGE: the operator's provision learns from the hosts what a change does, and makes
# one. PACKAGE is the older one of the operator's and the hosts'.
expect_plans_are_understood() {
    edit "s/^name = \"db-2\"/&\nresources.nofile = 70000/"
    operate 4 "restart the member" "provision deploy cluster.toml --plan"
    edit '/^resources.nofile = /d'

    on db-3 sh -c 'echo "# mine" >>/etc/holdfast/cluster.env'
    operate 8 "db-3: /etc/holdfast/cluster.env was edited by hand" "provision deploy cluster.toml"
    on db-3 sed -i '/^# mine$/d' /etc/holdfast/cluster.env

    on db-1 systemctl disable --quiet --now holdfast-defrag.timer
    edit "s/^\(# \)\?quota = .*/quota = \"$1\"/"
    operate 0 "apply the configuration" "provision deploy cluster.toml"
    # Earlier releases report neither reloads nor disabled units.
    if dpkg --compare-versions "$(dpkg-deb --field "$2" Version)" ge 0.3.0; then
        said "apply the configuration, reload the member"
        said "holdfast-defrag.timer was disabled with systemctl"
    fi
    expect 0 "\"dbSizeQuota\":$(numfmt --from=iec-i "${1%B}")" db-2 holdfast status -w json
    on db-1 systemctl enable --quiet --now holdfast-defrag.timer
}

# A colleague or a CI job may still have the previous release.
previous_provision_changes_upgraded_hosts() {
    # That release does not know the key, which has done its work.
    edit '/^require_users = /d'
    operate 0 "is healthy" "provision deploy cluster.toml --allow undo:2"
    dpkg-deb --extract "$PREVIOUS_PACKAGE" "$WORK/operator"
    expect_plans_are_understood 1536MiB "$PREVIOUS_PACKAGE"
    dpkg-deb --extract "$WORK"/current/*.deb "$WORK/operator"
    expect_plans_are_understood 1280MiB "$WORK"/current/*.deb
}

hosts_of_the_previous_release_are_changed() {
    expect_plans_are_understood 1GiB "$PREVIOUS_PACKAGE"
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
previous_release_needs_downgrade_flag() {
    if ! grep -q '^require_users' "$HOME_DIR/cluster.toml"; then
        edit 's/^\[tls\]/&\nrequire_users = false/'
        operate 0 "is healthy" "provision deploy cluster.toml"
    fi
    cp "$PREVIOUS_PACKAGE" "$HOME_DIR/previous.deb"
    edit 's/^packages = .*/packages = ["previous.deb"]/'
    operate 8 " --downgrade" "provision deploy cluster.toml"
    operate 0 "is healthy" "provision deploy cluster.toml --downgrade"
    expect_version "$(dpkg-deb --field "$PREVIOUS_PACKAGE" Version)"
    wait_for_writes
}

# The operator's machine is often upgraded before the hosts.
hosts_of_the_previous_release_are_recovered() {
    verify_writes
    wait_for "3 of 3 members serving" operator provision status --cluster /root/cluster.toml
    discard db-3
    wait_for OK db-1 holdfast put precious kept
    expect 0 kept db-1 holdfast get precious
    reinstall db-2 db-3
    follow_status "the quorum is lost"
    expect 0 kept db-3 holdfast get precious
}
