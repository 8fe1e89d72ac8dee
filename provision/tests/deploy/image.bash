# shellcheck shell=bash
# The scenarios of deploy/chains in which the hosts come from an image with its own settings, and boot with seeds.

chain image \
    seeds_and_deploy_keep_the_baked_settings \
    "file_overrides_a_baked_setting_until_it_is_removed seeds_and_deploy_keep_the_baked_settings" \
    "plan_says_how_a_host_without_the_image_would_differ seeds_and_deploy_keep_the_baked_settings"

# The settings of the cluster image, and some that `deploy` would take for a loss or an empty host if it did not know them.
IMAGE_SETTINGS=(
    'cluster.mode = "unset"' 'tls.mode = "cluster-ca"'
    'listen = { client = ["https://0.0.0.0:2379"], peer = ["https://0.0.0.0:2380"] }'
    'node.data_dir = "/srv/store"'
    'storage = { quota = "1GiB", compaction = { mode = "revision", revisions = 5000 } }'
    'defrag.on_calendar = "Sat 02:00"'
    'backup = { archive = { enabled = true }, retention = { daily = 30 } }'
    'log.level = "warn"'
)

# boot_from_image NODE: the last step of a bake, and the start of a host with its seed.
boot_from_image() {
    local tree=$WORK/$1
    install -m 0644 "$HOME_DIR"/holdfast_*.deb "$tree/root/holdfast.deb"
    write_lines "$1" /root/image.toml "${IMAGE_SETTINGS[@]}"
    write_lines "$1" /etc/systemd/system/holdfast-backup.service.d/proxy.conf '[Service]' 'Environment=no_proxy=*'
    expect 0 "" "$1" dpkg --install /root/holdfast.deb
    expect 0 "now the image" "$1" provision image install /root/image.toml --yes
    kill_container "$1"

    # What a platform gives a host: its name and its keys.
    echo "$1" >"$tree/etc/hostname"
    cp -p "$TEMPLATE"/etc/ssh/ssh_host_* "$tree/etc/ssh/"
    install -D -m 0644 "$HOME_DIR/.ssh/id_ed25519.pub" "$tree/home/admin/.ssh/authorized_keys"
    install_seed "$1"
    boot_without_quorum "$1"
}

has_baked_settings() {
    local node
    for node; do
        expect 0 '"dbSizeQuota":1073741824' "$node" holdfast status -w json
        expect 0 "Sat 02:00" "$node" systemctl cat holdfast-defrag.timer
        expect 0 "" "$node" test -d /srv/store/member
    done
}

seeds_and_deploy_keep_the_baked_settings() {
    local node
    write_file --hosts "${BY_ADDRESS[@]}"
    edit '1a log.level = "info"'
    "$PROVISION" seeds "$HOME_DIR/cluster.toml" --out "$WORK/seeds" >/dev/null
    for node in "${NODES[@]}"; do
        boot_from_image "$node"
    done
    for node in "${NODES[@]}"; do
        wait_for source "$node" cat /var/lib/provision/first-boot.done
    done
    has_baked_settings "${NODES[@]}"
    expect 0 'log.level is "info" from /etc/holdfast/provision.d/50-user-data.toml, which overrides "warn" of the image' \
        db-1 journalctl --no-pager -u provision-first-boot

    printf '\n[[clients]]\nname = "web"\nwrite = ["/web/"]\n' >>"$HOME_DIR/cluster.toml"
    operate 0 "is healthy" "provision deploy cluster.toml"
    operate 0 hello ". cluster.secrets/clients/web/client.env && holdfast put /web/a hello && holdfast get /web/a"
    has_baked_settings "${NODES[@]}"
    operate 0 "In sync" "provision deploy cluster.toml --plan --strict"
    [[ $OUTPUT != *"images differ"* ]] || fail "the hosts have the same image:"$'\n'"$OUTPUT"

    echo '# mine' >>"$WORK/db-1/etc/systemd/system/holdfast-backup.service.d/proxy.conf"
    operate 4 "proxy.conf of the image was edited" "provision deploy cluster.toml --plan --strict"
}

file_overrides_a_baked_setting_until_it_is_removed() {
    edit 's/^# quota = .*/&\ncompaction = { mode = "periodic", retention = "5m" }/'
    operate 0 "is healthy" "provision deploy cluster.toml"
    expect 0 periodic db-1 grep AUTO_COMPACTION_MODE /etc/holdfast/holdfast.env

    edit '/^compaction = /d'
    operate 0 "is healthy" "provision deploy cluster.toml --allow undo:2"
    expect 0 revision db-1 grep AUTO_COMPACTION_MODE /etc/holdfast/holdfast.env
    has_baked_settings "${NODES[@]}"
}

plan_says_how_a_host_without_the_image_would_differ() {
    reinstall db-4
    add_host db-4 "$(address db-4)"
    operate 4 '"Sat 02:00" on db-3, the default on db-4, because their images differ' "provision deploy cluster.toml --plan"
    said "1GiB on db-3 (from its image), 2GiB on db-4"
}
