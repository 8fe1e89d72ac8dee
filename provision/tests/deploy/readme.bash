# shellcheck shell=bash
# The scenarios of deploy/chains that run the README's blocks for a host and for a cluster.

chain readme readme_bootstraps_and_manages_a_host readme_creates_cluster

readme_block() {
    "$TOP/tests/tools/block-commands" "$TOP/README.md" "$1"
}

readme_bootstraps_and_manages_a_host() {
    local bootstrap manage line
    bootstrap=$(readme_block 'make deb')
    manage=$(readme_block 'sed')
    reinstall db-4
    install -D -m 0644 <(echo "preflight.skip = $(skipped_checks)") "$WORK/db-4/etc/holdfast/provision.d/container.toml"

    while read -r -u 3 line; do
        if [ "$line" = "make deb" ]; then
            # The host has no compiler. The job runs this command first, and passes its result in RELEASE_DIR.
            install -D -t "$WORK/db-4/root/target/deb" "$HOME_DIR"/holdfast_*.deb
        else
            OUTPUT=$(on db-4 bash -c "cd /root && $line" 2>&1) || fail "$line failed:"$'\n'"$OUTPUT"
            matches_readme "$line"
        fi
    done 3<<<"$bootstrap"$'\n'"$manage"

    expect 0 "in sync" db-4 provision status
    discard db-4
}

# The block uses addresses.
readme_creates_cluster() {
    local commands line
    commands=$(readme_block 'provision init-config')
    operate 0 "" "apt install ./holdfast_*.deb"
    while read -r -u 3 line; do
        operate 0 "" "$line"
        [[ "$line" != "provision init-config"* ]] || adapt_to_containers
    done 3<<<"$commands"
    said "read it through every member"
}
