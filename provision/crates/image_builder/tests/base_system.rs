//! Builds a tiny base system as root, under sudo and as an ordinary user. The stand-in for mmdebstrap packs a tree with the
//! files of an amd64 system that the disk's assembly reads.
#![cfg(target_arch = "x86_64")]

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use prerequisites::Need;
use tempfile::TempDir;

const NOBODY: u32 = 65534;
const OTHER: u32 = 4321;

/// A shell writes the programs, because a file that a threaded process has open for writing cannot be executed (ETXTBSY).
const SETUP: &str = r#"
    umask 022
    put() { mkdir -p "$(dirname "$1")" && printf '%s\n' "$2" >"$1"; }
    for name in vmlinuz etc/hostname etc/shadow usr/bin/ping usr/bin/passwd home/last/file \
        boot/signed/usr/lib/shim/shimx64.efi.signed boot/signed/usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed; do
        put tree/$name content
    done
    put tree/usr/lib/systemd/system/a.socket '[Install]
        WantedBy=sockets.target'
    put tree/usr/lib/systemd/system/a.service '[Install]
        WantedBy=multi-user.target
        Also=a.socket'
    mkdir tree/dev && mknod tree/dev/null c 1 3
    chown 0:42 tree/etc/shadow && chmod 0640 tree/etc/shadow
    chown -R 65534:65534 tree/home/last && chmod 0700 tree/home/last
    chmod 4755 tree/usr/bin/passwd
    setcap cap_net_raw=ep tree/usr/bin/ping
    tar --xattrs --directory tree --create --file packages.tar .

    put system/files/etc/motd content
    put system/system.toml "name = 'tiny'
        suite = 'bookworm'
        size = '1GiB'
        packages = ['dash']
        units.enable = ['a.service']"
    put bin/mmdebstrap '#!/bin/sh
        cat >sources
        [ ! -e ../interrupt ] || { tar --directory "$TMPDIR" --extract --file ../packages.tar ./home && kill -KILL $PPID $$; }
        for word; do case $word in *.tar) cp ../packages.tar "$word" ;; esac; done'
    put bin/sudo '#!/bin/sh
        echo "sudo refuses" >&2; exit 1'
    cp "$BUILDER" bin
    chmod 0755 . bin/*
    mkdir home tmp && chown 65534:65534 home && chmod 1777 tmp
"#;

/// Runs `$COMMAND` as `nobody`, whose subordinate IDs are `$RANGE`. Its `/tmp` is the directory `tmp`. The variables are
/// those that `sudo -u nobody` sets.
const AS_NOBODY: &str = r#"
    echo "$RANGE" >range && chmod 0644 range
    exec unshare --mount sh -ec '
        mount --bind range /etc/subuid
        mount --bind range /etc/subgid
        mount --bind tmp /tmp
        cd home && umask 077
        SUDO_UID=1000 SUDO_GID=1000 exec setpriv --reuid=65534 --regid=65534 --clear-groups $COMMAND'
"#;
const RANGE: &str = "nobody:3000000:65536";
const BUILD: &str = "provision-image base --system=../system --mirror=http://mirror.example/debian";

struct Fixture(TempDir);

impl Fixture {
    fn new() -> Option<Self> {
        let needs = [
            prerequisites::has(Need::Root),
            prerequisites::has(Need::Flag("unshare", "--map-auto")),
            prerequisites::has(Need::File("/usr/lib/grub/i386-pc/boot.img")),
            prerequisites::has(Need::File("/usr/share/keyrings/debian-archive-keyring.gpg")),
            prerequisites::has(["qemu-img", "mformat", "sfdisk", "mke2fs", "grub-mkimage"]),
            prerequisites::has(["dpkg-architecture", "systemctl", "newuidmap", "setcap"]),
        ];
        if needs.contains(&false) {
            return None;
        }
        let fixture = Self(TempDir::new_in("/var/tmp").expect("a temporary directory"));
        fixture.run(SETUP);
        Some(fixture)
    }

    /// Like [`Self::new`], on a machine that gives ordinary users namespaces.
    fn with_user_namespaces() -> Option<Self> {
        let fixture = Self::new()?;
        let (is_allowed, _) = fixture.as_nobody(RANGE, "unshare --map-auto --map-root-user --mount true");
        (is_allowed || prerequisites::skip("user namespaces", "allow them for ordinary users")).then_some(fixture)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Returns whether `script` has succeeded, and its output.
    fn try_run(&self, script: &str) -> (bool, String) {
        let search_path = std::env::var("PATH").expect("a search path");
        let output = Command::new("sh")
            .args(["-ec", &format!("exec 2>&1\n{script}")])
            .env("PATH", format!("{}:{search_path}", self.path("bin").display()))
            .env("BUILDER", env!("CARGO_BIN_EXE_provision-image"))
            .current_dir(self.0.path())
            .output()
            .expect("it runs");
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into())
    }

    fn run(&self, script: &str) -> String {
        let (has_succeeded, printed) = self.try_run(script);
        assert!(has_succeeded, "{script}: {printed}");
        printed
    }

    fn as_nobody(&self, range: &str, command: &str) -> (bool, String) {
        self.try_run(&format!("export RANGE={range} COMMAND='{command}'\n{AS_NOBODY}"))
    }

    fn build_as_nobody(&self, range: &str) -> (bool, String) {
        self.as_nobody(range, &format!("{BUILD} --out=out --cache=../home/cache"))
    }

    /// What debugfs prints for `request` about the root file system of the disk in `dir`.
    fn inspect(&self, dir: &str, request: &str) -> String {
        self.run(&format!(
            r#"qemu-img convert -O raw {dir}/tiny-base.qcow2 disk.raw
            start=$(sfdisk --dump disk.raw | sed -n '/name="root"/s/.*start= *\([0-9]*\).*/\1/p')
            debugfs -R '{request}' "disk.raw?offset=$((start * 512))" "#
        ))
    }
}

/// Asserts that `dir` and everything in it have the user and group that `owner` returns.
fn assert_owners(dir: &Path, owner: impl Fn(&Path) -> u32) {
    let mut paths = vec![dir.to_owned()];
    while let Some(path) = paths.pop() {
        let found = fs::metadata(&path).expect("it exists");
        let expected = owner(&path);
        assert_eq!((found.uid(), found.gid()), (expected, expected), "{}", path.display());
        let entries = fs::read_dir(&path).into_iter().flatten();
        paths.extend(entries.map(|entry| entry.expect("an entry").path()));
    }
}

#[test]
#[ignore = "needs root, qemu-img and other programs"]
fn build_under_sudo_changes_the_owner_only_of_its_own_files() {
    const CALLER: u32 = 1234;
    let Some(fixture) = Fixture::new() else { return };
    fixture.run("mkdir -p pool/vm; touch pool/other.qcow2 pool/vm/disk.qcow2");
    let foreign = ["pool", "pool/other.qcow2", "pool/vm", "pool/vm/disk.qcow2"].map(|name| fixture.path(name));
    for path in &foreign {
        chown(path, Some(OTHER), Some(OTHER)).expect("an owner");
    }

    fixture.run(&format!(
        "cd home; SUDO_UID={CALLER} SUDO_GID={CALLER} {BUILD} --out=../pool --cache=../pool/new/cache"
    ));

    let sources = fs::read_to_string(fixture.path("home/sources")).expect("the input of mmdebstrap");
    assert_eq!(sources.matches(" http://mirror.example/debian").count(), 3, "{sources}");
    assert!(fixture.path("pool/tiny-base.qcow2").is_file());
    assert_owners(&fixture.path("pool"), |path| {
        let is_foreign = foreign.iter().any(|other| other == path);
        if is_foreign { OTHER } else { CALLER }
    });
}

#[test]
#[ignore = "needs root, qemu-img and other programs"]
fn ordinary_user_builds_the_same_disk_as_root_and_owns_all_results() {
    let Some(fixture) = Fixture::with_user_namespaces() else {
        return;
    };
    fixture.run(&format!(
        "mkdir root; cd root; umask 022; {BUILD} --out=out --cache=cache"
    ));

    let (has_succeeded, printed) = fixture.build_as_nobody(RANGE);

    assert!(has_succeeded, "{printed}");
    assert_owners(&fixture.path("home"), |_| NOBODY);
    fixture.run("provision-image diff root/out/tiny-base.qcow2 home/out/tiny-base.qcow2");
    for (request, expected) in [
        ("ls -p /home", "/040700/65534/65534/last/"),
        ("ls -p /usr/bin", "/104755/0/0/passwd/"),
        // Revision 2 is valid in every namespace. Revision 3 would name the user who has built the disk.
        ("ea_list /usr/bin/ping", "security.capability (20) = 01 00 00 02 00 20"),
    ] {
        let found = fixture.inspect("home/out", request);
        assert!(found.contains(expected), "{request}: {found}");
    }
}

#[test]
#[ignore = "needs root, qemu-img and other programs"]
fn killed_build_leaves_only_files_of_the_user() {
    let Some(fixture) = Fixture::with_user_namespaces() else {
        return;
    };
    fixture.run("touch interrupt");

    let (has_succeeded, printed) = fixture.build_as_nobody(RANGE);

    assert!(!has_succeeded && printed.contains("failed with a signal"), "{printed}");
    assert_owners(&fixture.path("home"), |_| NOBODY);
    assert_eq!(fixture.run("ls -A tmp"), "");
}

#[test]
#[ignore = "needs root, qemu-img and other programs"]
fn user_without_enough_subordinate_ids_gets_sudo_and_learns_why() {
    let Some(fixture) = Fixture::with_user_namespaces() else {
        return;
    };
    for range in ["other:3000000:65536", "nobody:3000000:1000"] {
        let (has_succeeded, printed) = fixture.build_as_nobody(range);

        assert!(!has_succeeded, "{printed}");
        for part in ["/etc/subuid has no range", "sudo refuses", "--add-subuids"] {
            assert!(printed.contains(part), "{printed}");
        }
    }
}
