//! Reads packages that the real tar and dpkg-deb have written.

use provision_base::subprocess::Subprocess;

use super::*;

const VERSION: &str = "0.3.0+20261231103237.g31fefb3a";
/// A tree with the ELF headers of arm64, and with a name that does not fit into a tar header.
const TREE: &str = r#"
    umask 022
    top=holdfast-$0-linux-arm64
    mkdir -p $top/bin $top/share/man/man8
    for name in holdfast provision; do printf '\177ELF\2\1............\267\0%s' $name >$top/bin/$name; done
    : >$top/share/man/man8/provision-with-a-very-long-name-of-a-subcommand.8.gz
    md5sum $top/bin/* | cut -c -32
    tarball() { tar --format=gnu --sort=name -czf package "$@"; }
    deb() {
        mkdir -p root/DEBIAN
        mv $top root/usr
        (cd root && md5sum usr/bin/* >DEBIAN/md5sums)
        printf 'Package: %s\nVersion: %s\nArchitecture: arm64\n' $1 $0 >root/DEBIAN/control
        dpkg-deb -Z$2 --build root package >&2
    }
"#;

/// Reads the file `package` that `script` makes from [`TREE`]. `expected` has its format, or a part of the error.
#[track_caller]
fn check(script: &str, expected: Result<Format, &str>) {
    let dir = tempfile::tempdir().expect("temporary directory");
    let shell = Subprocess::new("sh").args(["-ec", &format!("cd \"$1\"{TREE}{script}"), VERSION]);
    let sums = shell.arg(dir.path()).run().expect("a package").text();

    match (Package::read(&dir.path().join("package")), expected) {
        (Ok(package), Ok(format)) => {
            assert_eq!(
                (package.format, &*package.version, &*package.architecture),
                (format, VERSION, "arm64")
            );
            assert_eq!(package.binaries.join("\n"), sums);
        }
        (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
        (found, _) => panic!("{script}: {found:?}"),
    }
}

#[test]
fn tarball_is_read_without_running_its_binaries() {
    check("tarball $top", Ok(Format::Tarball));
}

#[test]
#[ignore = "needs dpkg-deb"]
fn debian_package_is_read_with_each_compression() {
    prerequisites::require!("dpkg-deb");
    for compression in ["none", "gzip", "xz", "zstd"] {
        check(&format!("deb holdfast {compression}"), Ok(Format::Deb));
    }
}

#[test]
#[ignore = "needs dpkg-deb"]
fn truncated_or_other_debian_package_is_refused() {
    prerequisites::require!("dpkg-deb");
    for size in ["8", "200", "-2"] {
        check(
            &format!("deb holdfast none; truncate -s {size} package"),
            Err("truncated"),
        );
    }
    check("deb holdfast-image none", Err("this is the package holdfast-image"));
}

#[test]
fn damaged_tarball_is_refused() {
    for size in ["2", "150", "-1"] {
        check(&format!("tarball $top; truncate -s {size} package"), Err("truncated"));
    }
    check(
        "tarball $top; truncate -s -8 package; printf checksum >>package",
        Err("damaged"),
    );
    check("tar -c $top | head -c 3072 | gzip >package", Err("truncated"));
    check("tar -b 1 -c $top | head -c -1024 | gzip >package", Err("truncated"));
    check(
        "tar -c $top | sed 1s/0000755/0000777/ | gzip >package",
        Err("checksum mismatch"),
    );
    check(
        "truncate -s 2G large; tar -c large | head -c 512 | gzip >package",
        Err("truncated"),
    );
}

#[test]
fn gzip_file_without_a_tar_archive_is_not_called_damaged() {
    for content in [":", "echo '<html>'", "seq 1000", "tar -cz $top"] {
        check(
            &format!("{content} | gzip >package"),
            Err("does not contain a tar archive"),
        );
    }
    check("seq 1000 | gzip >package; truncate -s -1 package", Err("truncated"));
    check("tar -c $top | head -c 300 | gzip >package", Err("truncated"));
}

#[test]
fn wrong_tarball_is_refused() {
    check("echo '<html>' >package", Err("neither"));
    check("mv $top etcd-v3.7.4-linux-arm64; tarball etcd-*", Err("etcd's layout"));
    check(
        "mv $top holdfast-0.3.0; tarball holdfast-*",
        Err("not Holdfast's tarball"),
    );
    check(
        "mv $top holdfast-1-linux-amd64; tarball holdfast-*",
        Err("not a binary for amd64"),
    );
    check("rm $top/bin/provision; tarball $top", Err("no bin/provision"));
}

#[test]
fn tarball_with_files_of_other_software_is_refused() {
    for script in [
        ": >$top/bin/etcdctl; tarball $top",
        ": >$top/bin/'sh holdfast'; tarball $top",
        "ln -s ../bin $top/share/holdfast; tarball $top",
        ": >holdfast; tarball $top holdfast",
        ": >holdfast; tarball --absolute-names $top $top/../holdfast",
    ] {
        check(script, Err("does not belong"));
    }
}
