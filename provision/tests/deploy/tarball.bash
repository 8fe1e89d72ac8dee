# shellcheck shell=bash
# The scenarios of deploy/chains about the tarball. Only db-3 has dpkg and apt; the operator has neither. db-1 and
# db-2 run firewalld, as Enterprise Linux does.

chain tarball \
    unsuitable_packages_and_hosts_are_refused \
    "mixed_cluster_is_created_behind_firewalld unsuitable_packages_and_hosts_are_refused" \
    "tarball_goes_back_despite_a_full_disk mixed_cluster_is_created_behind_firewalld" \
    "killed_upgrade_from_the_tarball_is_completed tarball_goes_back_despite_a_full_disk" \
    "lost_host_gets_the_tarball_of_another mixed_cluster_is_created_behind_firewalld" \
    "debian_package_takes_over_from_the_tarball lost_host_gets_the_tarball_of_another" \
    "advice_of_teardown_removes_the_tarball mixed_cluster_is_created_behind_firewalld"

OBSOLETE_FILE=share/doc/holdfast/obsolete
UNFINISHED=/usr/lib/holdfast/tarball.unfinished

# adapt_tree_to_tarball NODE
adapt_tree_to_tarball() {
    local tree=${WORK:?}/$1
    if [ "$1" != db-3 ]; then
        rm -r "$tree"/usr/bin/{dpkg,apt}* "$tree"/{etc,var/lib}/{dpkg,apt}
        rm -f "$tree"/etc/systemd/system/timers.target.wants/{apt,dpkg}*
    fi
    [[ $1 == db-[12] ]] || ln -s /dev/null "$tree/etc/systemd/system/firewalld.service"
}

# name_packages FILE...
name_packages() {
    edit "s/^packages = .*/packages = [$(printf '"%s", ' "$@")]/"
}

# pack DIR FILE: a tarball of a directory in $WORK.
pack() {
    tar -C "$WORK" -c "$1" | gzip -1 >"$HOME_DIR/$2"
}

# runs_version VERSION NODE...: the version is installed completely, and the member runs it.
runs_version() {
    local node
    for node in "${@:2}"; do
        expect 0 "$1" "$node" provision --version
        expect 0 "$1" "$node" sh -c 'server=/proc/$(systemctl show --property=MainPID --value holdfast)/exe
            cmp "$server" /usr/bin/holdfast && "$server" --version'
        [ -z "$(find "$WORK/$node/usr" -name '*.holdfast-new' -o -name "${UNFINISHED##*/}")" ] || fail "$node has leftovers"
    done
}

unsuitable_packages_and_hosts_are_refused() {
    local before
    make_packages "$PROVISION" "$HOLDFAST" "$WORK/packages" tar
    ARCHITECTURE=$(dpkg --print-architecture)
    DEB=$(basename "$HOME_DIR"/holdfast_*_"$ARCHITECTURE".deb)
    VERSION=$(dpkg-deb --field "$HOME_DIR/$DEB" Version)
    TARBALL=holdfast-$VERSION-linux-$ARCHITECTURE.tar.gz
    mv "$WORK/packages/$TARBALL" "$HOME_DIR"
    rm -r "$WORK/packages"
    write_file_with_names
    operate 0 "$TARBALL" "grep ^packages cluster.toml"
    said "$DEB"
    before=$(fingerprint)

    name_packages "$DEB"
    operate 3 "db-1: it has no apt" "provision deploy cluster.toml"
    said "holdfast-VERSION-linux-$ARCHITECTURE.tar.gz"

    head -c 1000000 "$HOME_DIR/$TARBALL" >"$HOME_DIR/truncated.tar.gz"
    install -D /bin/true "$WORK/etcd-v3.7.4-linux-$ARCHITECTURE/etcd"
    pack "etcd-v3.7.4-linux-$ARCHITECTURE" etcd.tar.gz
    name_packages truncated.tar.gz etcd.tar.gz
    operate 3 "truncated.tar.gz: the file is truncated" "provision deploy cluster.toml"
    said "etcd's layout"

    name_packages "$TARBALL" "$DEB"
    on db-1 mount --bind -o ro /usr /usr
    mv "$WORK/db-2/usr/bin/tar" "$WORK/tar"
    operate 3 "db-1: its /usr is read-only" "provision deploy cluster.toml"
    said "on admin@db-2.$DOMAIN: install tar"
    mv "$WORK/tar" "$WORK/db-2/usr/bin/tar"
    on db-1 umount --lazy /usr
    [ "$before" = "$(fingerprint)" ] || fail "a refused run changed a host"
}

mixed_cluster_is_created_behind_firewalld() {
    local node
    for node in db-1 db-2; do
        wait_for ssh "$node" firewall-cmd --list-services
    done
    operate 2 "db-3: check net.reach" "provision deploy cluster.toml"
    for node in db-1 db-2; do
        expect 0 success "$node" sh -c "firewall-cmd --permanent --zone=trusted --add-source=$NETWORK.0/24 && firewall-cmd --reload"
    done
    deploy_and_start_writer
    runs_version "$VERSION" "${NODES[@]}"
    expect 0 success db-2 firewall-cmd --zone=trusted --remove-source="$NETWORK.0/24"
    wait_for "the firewall closes 2379, 2380, 2382" db-2 provision check
    expect 0 success db-2 firewall-cmd --reload
    wait_for "3 of 3 voting members are healthy" db-2 provision members
    expect 0 "install ok installed" db-3 dpkg --status holdfast
    expect 0 "755 root 755 root 644 root" db-1 stat --printf '%a %U ' /usr/bin/holdfast /usr/share/doc/holdfast{,/runbook.md}
    operate 0 '"changed":0' "provision deploy cluster.toml --json"

    name_packages "$TARBALL"
    operate 3 "db-3: dpkg manages its Holdfast" "provision deploy cluster.toml"
    name_packages "$TARBALL" "$DEB"
    operate 1 "db-2: it has no apt" "provision update-os --cluster cluster.toml"
    operate 1 "install provision-image" "provision image inputs"
}

# The earlier release has the same binaries with another year in the version, and one more file. db-3 keeps its version.
tarball_goes_back_despite_a_full_disk() {
    local earlier=${VERSION/+2/+1} top
    [ "$earlier" != "$VERSION" ] || fail "version $VERSION has no commit; build in a Git checkout"
    top=holdfast-$earlier-linux-$ARCHITECTURE
    mkdir "$WORK/$top"
    tar -C "$WORK/$top" --strip-components=1 -xf "$HOME_DIR/$TARBALL"
    LC_ALL=C sed -i "s/$VERSION/$earlier/g" "$WORK/$top"/bin/*
    touch "$WORK/$top/$OBSOLETE_FILE"
    pack "$top" earlier.tar.gz
    name_packages earlier.tar.gz "$DEB"
    operate 8 "cluster.toml --downgrade" "provision deploy cluster.toml"
    said "different versions"

    on db-2 mount -t tmpfs -o size=4k tmpfs /usr/share/doc/holdfast
    operate 7 "No space left" "provision deploy cluster.toml --downgrade"
    on db-2 umount /usr/share/doc/holdfast
    expect 0 "$VERSION" db-2 holdfast --version
    [ -z "$(find "$WORK/db-2/usr" -name '*.holdfast-new')" ] || fail "the failed installation left its copies"

    operate 0 "is healthy" "provision deploy cluster.toml --downgrade"
    runs_version "$earlier" db-1 db-2
    expect 0 "" db-1 test -e "/usr/$OBSOLETE_FILE"
    signer_is_current
}

# The installation is killed when both binaries are in place, so only its record shows that it is incomplete.
killed_upgrade_from_the_tarball_is_completed() {
    install -m 0755 /dev/stdin "$WORK/db-1/usr/sbin/restorecon" <<'SCRIPT'
#!/bin/sh
# The parent is xargs, whose parent is the installation.
[ -e /root/labelled ] || kill -9 "$(cut -d ' ' -f 4 "/proc/$PPID/stat")"
printf '%s\n' "$@" >/root/labelled
SCRIPT
    # With its former name, the file would undo a deployment.
    ln "$HOME_DIR/$TARBALL" "$HOME_DIR/next.tar.gz"
    name_packages next.tar.gz "$DEB"
    operate 7 "db-1" "provision deploy cluster.toml"
    expect 0 "" db-1 test -e "$UNFINISHED" -a -e "/usr/$OBSOLETE_FILE"
    expect 0 "$VERSION" db-1 provision --version

    operate 0 "is healthy" "provision deploy cluster.toml"
    runs_version "$VERSION" "${NODES[@]}"
    expect 1 "" db-1 test -e "/usr/$OBSOLETE_FILE"
    expect 0 "" db-1 grep -x /usr/bin/holdfast /root/labelled
    signer_is_current
}

# The colleague has no package. The only Debian package is lost with db-3, which therefore gets the tarball too.
lost_host_gets_the_tarball_of_another() {
    CLUSTER_NAME=$(cluster_name)
    check_out colleague
    reinstall db-3
    follow_status "db-3 has no data" colleague
    said "db-1: copied its package"
    runs_version "$VERSION" db-3
    expect 1 "" db-3 dpkg --status holdfast
}

# The binaries are the same, so the record of an interruption provides the reason to install.
debian_package_takes_over_from_the_tarball() {
    on db-3 touch "$UNFINISHED"
    name_packages "$DEB"
    operate 0 "" "provision deploy cluster.toml --skip db-1 --skip db-2"
    expect 0 "install ok installed" db-3 dpkg --status holdfast
    expect 1 "" db-3 test -e /usr/lib/holdfast/uninstall
    runs_version "$VERSION" db-3
}

advice_of_teardown_removes_the_tarball() {
    local left
    finish_writes
    CLUSTER_NAME=$(cluster_name)
    expect 3 usage db-1 /usr/lib/holdfast/uninstall --help
    operate 0 "run /usr/lib/holdfast/uninstall on" "provision teardown cluster.toml --confirm $CLUSTER_NAME --no-backup"
    expect 0 "/var/lib/holdfast was kept" db-1 /usr/lib/holdfast/uninstall
    # provision.conf belongs to systemd.
    left=$(find "$WORK"/db-1/{usr,etc/systemd} -name '*holdfast*' -o -name 'provision*' ! -name provision.conf)
    [ -z "$left" ] || fail "these files were not removed: $left"
    expect 0 "" db-1 test -s /var/lib/holdfast/member/snap/db -a -s /etc/holdfast/pki/server.key
}
