# Local apt repositories for the tests of `provision update-os`; sourced by container.bash. They need no network.

REPOSITORY=/srv/test-repository
# A script for a host from an image. It installs a copy of the running kernel as release $0, through the filter $1, with
# the steps of Debian's packages; building a new initrd would take minutes under emulation.
# shellcheck disable=SC2034 # for the tests of images
INSTALL_KERNEL='$1 </boot/known-good/vmlinuz >"/boot/vmlinuz-$0" && cp /boot/known-good/initrd.img "/boot/initrd.img-$0" &&
    linux-update-symlinks install "$0" "/boot/vmlinuz-$0" && run-parts --arg="$0" /etc/initramfs/post-update.d'

# offer_security_update NODE: offers the next version of two packages: test-fix in the security suite, whose upgrade
# requests a reboot, and test-feature in another suite. The first call installs their version 1 and replaces apt's sources.
offer_security_update() {
    local node=${1/#--/container} version
    local tree=$WORK/$node
    if [ ! -d "$tree$REPOSITORY" ]; then
        rm -f "$tree/etc/apt/sources.list.d/"*
        printf "deb [trusted=yes] file:$REPOSITORY %s main\n" test test-security >"$tree/etc/apt/sources.list"
        install_test_package "$node" test-fix
        install_test_package "$node" test-feature
    fi
    version=$(($(installed_version "$node" test-fix) + 1))
    offer_package "$node" test-security test-fix "$version" 'touch /run/reboot-required'
    offer_package "$node" test test-feature "$version"
}

installed_version() {
    on "$1" dpkg-query --show --showformat='${Version}' "$2"
}

# install_test_package NODE NAME: installs version 1.
install_test_package() {
    build_package "$1" test "$2" 1
    on "$1" dpkg --install "$REPOSITORY/pool/test/$2_1.deb" >/dev/null
}

# build_package NODE SUITE NAME VERSION [POSTINST [CONTROL-LINE]]: a package with the configuration file /etc/NAME.conf.
build_package() {
    local pool=$WORK/$1$REPOSITORY/pool/$2 name=$3 version=$4 root
    root=$(mktemp -d "$WORK/package.XXXXXX")
    install -d -m 0755 "$root" "$root/DEBIAN" "$root/etc" "$pool"
    printf '%s\n' "Package: $name" "Version: $version" "Architecture: all" "Maintainer: Test <test@example.com>" \
        "Description: test package" ${6:+"$6"} >"$root/DEBIAN/control"
    echo "version $version" >"$root/etc/$name.conf"
    echo "/etc/$name.conf" >"$root/DEBIAN/conffiles"
    printf '#!/bin/sh\n%s\n' "${5:-}" >"$root/DEBIAN/postinst"
    chmod 0755 "$root/DEBIAN/postinst"
    dpkg-deb -Zgzip --build "$root" "$pool/${name}_$version.deb" >/dev/null
}

# offer_package NODE SUITE NAME VERSION [POSTINST [CONTROL-LINE]]: builds the package, and writes the suite's lists.
offer_package() {
    local suite=$2 list package
    build_package "$@"
    list=main/binary-$(dpkg --print-architecture)/Packages
    (
        cd "$WORK/$1$REPOSITORY" || exit
        mkdir -p "dists/$suite/${list%/*}"
        for package in "pool/$suite/"*.deb; do
            dpkg-deb --field "$package"
            printf 'Filename: %s\nSize: %s\nSHA256: %s\n\n' "$package" "$(stat -c %s "$package")" "$(sha256_of "$package")"
        done >"dists/$suite/$list"
        cd "dists/$suite" || exit
        printf '%s\n' "Label: Test" "Suite: $suite" "Codename: $suite" "Date: $(date -Ru)" "Components: main" \
            "Architectures: $(dpkg --print-architecture)" "SHA256:" " $(sha256_of "$list") $(stat -c %s "$list") $list" >Release
    )
}

sha256_of() {
    sha256sum "$1" | cut -d' ' -f1
}
