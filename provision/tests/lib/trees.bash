# Creates the file trees of Debian and Ubuntu that the containers boot; sourced by container.bash.

# The release in the containers: bookworm and trixie are Debian 12 and 13, jammy and noble Ubuntu 22.04 and 24.04. By
# default that of this host, because binaries built here need its C library or a newer one.
# shellcheck source=/dev/null
SUITE=${SUITE:-$(. /etc/os-release && echo "${VERSION_CODENAME:-}")}
case $SUITE in
bookworm | trixie | jammy | noble) ;;
*) SUITE=bookworm ;;
esac
UBUNTU=http://archive.ubuntu.com/ubuntu
# The package with the keys that sign Ubuntu's releases, and its checksum: Debian 12 has no such package.
UBUNTU_KEYS=pool/main/u/ubuntu-keyring/ubuntu-keyring_2023.11.28.1_all.deb
UBUNTU_KEYS_SHA256=36de43b15853ccae0028e9a767613770c704833f82586f28eb262f0311adb8a8
# mmdebstrap includes apt in a minimal Debian, but not in a minimal Ubuntu.
PACKAGES=systemd,systemd-sysv,dbus,util-linux,sudo,strace,apt
# These are only downloaded, with their dependencies, so that the other tests show that provision needs none of them.
OPTIONAL_PACKAGES=(etcd-server openssh-server needrestart)
DOWNLOADS=/usr/share/test-packages
TREE_SECONDS=1200

# ubuntu_keyring DIR: a file with the keys of Ubuntu.
ubuntu_keyring() {
    local package=$1/ubuntu-keyring.deb
    [ -s "$package" ] || curl --fail --silent --show-error --location --max-time 60 --output "$package" \
        "$UBUNTU/$UBUNTU_KEYS" || fail "the keys of Ubuntu cannot be fetched"
    sha256sum --quiet --check <<<"$UBUNTU_KEYS_SHA256  $package" >&2 || fail "$package has the wrong checksum"
    dpkg-deb --fsys-tarfile "$package" | tar -xO ./usr/share/keyrings/ubuntu-archive-keyring.gpg >"$1/ubuntu.gpg"
    echo "$1/ubuntu.gpg"
}

# make_tar: the system of all containers, which is cached. Its name changes with the lists of packages.
make_tar() {
    local folder=$TOP/target/container mirror options=() line package
    TAR=$folder/container-$SUITE-$(sha256sum <<<"$PACKAGES ${OPTIONAL_PACKAGES[*]}" | cut -c -8).tar
    mkdir -p "$folder"
    # The lock makes parallel tests build it only once.
    exec 9>"$TAR.lock"
    flock 9
    if [ -s "$TAR" ]; then
        exec 9>&-
        return 0
    fi
    case $SUITE in
    jammy | noble)
        mirror=$UBUNTU
        options=("--components=main,universe" "--keyring=$(ubuntu_keyring "$folder")")
        ;;
    *)
        mirror=$("$TOP/packaging/tools/debian-mirror")
        # On Ubuntu, apt knows no keys of Debian.
        options=("--keyring=/usr/share/keyrings/debian-archive-keyring.gpg")
        ;;
    esac
    while read -r line; do
        options+=("--aptopt=$line")
    done < <(apt-config dump | grep -E '^Acquire::(https?::Proxy|Check-)' | grep -v '""' || true)
    for package in "${OPTIONAL_PACKAGES[@]}"; do
        options+=("--customize-hook=mkdir -p \"\$1$DOWNLOADS/$package/partial\" && APT_CONFIG=\$MMDEBSTRAP_APT_CONFIG \
            apt-get install --yes --download-only -o \"Dir::Cache::archives=\$1$DOWNLOADS/$package\" $package")
    done
    echo "making a container's tree from $mirror (a minute or two)"
    with_timeout "$TREE_SECONDS" mmdebstrap \
        mmdebstrap --variant=minbase --mode=root --format=tar --include="$PACKAGES" \
        "${options[@]}" "$SUITE" "$TAR.part" "$mirror" >"$TAR.log" 2>&1 ||
        { tail -n 20 "$TAR.log" >&2; fail "mmdebstrap failed"; }
    mv "$TAR.part" "$TAR"
    exec 9>&-
}

# make_template [PACKAGE...]: the tree that all hosts of this test are copies of, with some of OPTIONAL_PACKAGES.
make_template() {
    TEMPLATE=$WORK/template
    unpack_system "$@"
    rm -f "$TEMPLATE/usr/sbin/policy-rc.d" "$TEMPLATE/etc/resolv.conf"
    : >"$TEMPLATE/etc/resolv.conf"
    : >"$TEMPLATE/etc/fstab"
    : >"$TEMPLATE/etc/machine-id"
    # Some containers have no network, so this unit would time out.
    ln -s /dev/null "$TEMPLATE/etc/systemd/system/systemd-networkd-wait-online.service"
    in_template useradd --create-home --shell /bin/bash --gid users admin
    echo 'admin ALL=(ALL) NOPASSWD: ALL' >"$TEMPLATE/etc/sudoers.d/admin"
    # With use_pty, sudo would take over the terminal in which the test runs.
    echo 'Defaults umask=0027, !use_pty' >"$TEMPLATE/etc/sudoers.d/defaults"
    echo 'umask 027' >"$TEMPLATE/home/admin/.bashrc"
}

# unpack_system [PACKAGE...]: into TEMPLATE. The system with these packages is cached too.
unpack_system() {
    local package cached=$TAR
    for package; do
        cached=${cached%.tar}+$package.tar
    done
    mkdir "$TEMPLATE"
    if [ -s "$cached" ]; then
        tar -C "$TEMPLATE" --xattrs -xf "$cached"
        return
    fi

    tar -C "$TEMPLATE" --xattrs -xf "$TAR"
    install -m 0755 <(printf '#!/bin/sh\nexit 101\n') "$TEMPLATE/usr/sbin/policy-rc.d"
    for package; do
        in_template sh -c 'dpkg --force-unsafe-io --force-depends --install "$0"/*.deb' "$DOWNLOADS/$package"
    done

    # Parallel tests may each write it. Numeric owners keep this machine's accounts out.
    tar -C "$TEMPLATE" --xattrs --numeric-owner -cf "$cached.$$" .
    mv "$cached.$$" "$cached"
}

in_template() {
    env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive chroot "$TEMPLATE" "$@" \
        >"$WORK/template.log" 2>&1 || fail "$* failed: $(cat "$WORK/template.log")"
}

# make_tree NAME: the tree of a host in $WORK/NAME. Files below /usr are hard links: replace them, never edit them.
make_tree() {
    local tree=$WORK/$1
    mkdir "$tree"
    cp --archive --link "$TEMPLATE/usr" "$tree"
    find "$TEMPLATE" -mindepth 1 -maxdepth 1 -not -name usr -exec cp --archive --target-directory "$tree" {} +
    echo "$1" >"$tree/etc/hostname"
    printf '127.0.0.1 localhost\n127.0.1.1 %s\n' "$1" >"$tree/etc/hosts"
}

# make_packages PROVISION HOLDFAST DIR [FORMAT]: the files in RELEASE_DIR if that is set, or else new packages of these
# binaries. These are not compressed, which saves time.
make_packages() {
    mkdir -p "$3"
    if [ -n "${RELEASE_DIR:-}" ]; then
        cp "$RELEASE_DIR"/* "$3"
    else
        DPKG_DEB_COMPRESSOR_TYPE=none GZIP=-1 "$1" package --format "${4:-deb}" --provision "$1" --holdfast "$2" --out "$3" >/dev/null
    fi
}

# remove_unused_units TREE: `adopt` makes systemd load every unit file, up to four times in a run, which takes seconds each
# time. A container needs none of these units. hosts/interrupt adopts on a host that has them all.
remove_unused_units() {
    local pattern patterns=(
        # Devices, file systems and the kernel.
        'blockdev@*' '*crypt*' '*verity*' 'integrity*' '*fsck*' '*quota*' 'e2scrub*' 'fstrim.*' 'kmod*' 'modprobe@*' '*binfmt*'
        'sys-*.mount' {bluetooth,printer,smartcard,sound,usb-gadget}.target systemd-{backlight,modules-load,pcr,pstore,repart,rfkill}'*'
        # Other ways to boot and to stop.
        'initrd*' 'system-update*' '*runlevel*' '*hibernate*' '*suspend*' '*sleep*' '*kexec*' 'rc*.service' 'factory-reset*'
        systemd-{boot-check,firstboot,initctl,sysext,volatile-root}'*'
        # Terminals.
        '*getty@*' 'autovt@*' 'getty-static.*' 'debug-shell.*' 'systemd-ask-password*'
        # Services that nothing here uses.
        'apt-daily*' 'dpkg-db-backup.*' 'systemd-journald*@*' 'pam_namespace.*' systemd-{hostnamed,localed,time-wait,network}'*'
        dbus-org.freedesktop.{hostname,locale}1.service
    )
    for pattern in "${patterns[@]}"; do
        find "$1"/{etc,lib}/systemd/system -name "$pattern" -prune -exec rm -r {} +
    done
}
