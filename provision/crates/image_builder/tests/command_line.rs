//! Tests the binary, both as `provision image` invokes it and when run directly.

use std::path::Path;
use std::process::{Command, Output};

/// Runs the binary in a writable directory.
fn run_builder(arguments: &[&str], dir: &Path) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_provision-image"));
    let run = command.args(arguments).current_dir(dir).output();
    run.expect("it runs")
}

#[test]
fn builder_accepts_arguments_given_directly_or_forwarded_by_provision_image() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let into = |name: &str| dir.path().join(name).display().to_string();
    let (own, passed_on) = (into("own"), into("passed-on"));
    for (arguments, into) in [
        (&["export", "--json", &own][..], &own),
        (
            &["--json", "--config", "image", "image", "export", &passed_on],
            &passed_on,
        ),
    ] {
        let output = run_builder(arguments, dir.path());
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        let event: serde_json::Value = serde_json::from_slice(&output.stdout).expect("one event");
        assert_eq!(event["result"]["folder"], **into, "{event}");
        assert!(Path::new(into).join("images/single/image.toml").is_file());
    }
}

#[test]
fn builder_exits_0_on_help_3_on_usage_error_and_1_on_failure() {
    for (arguments, code, expected) in [
        (&["--help"][..], 0, "Build an image"),
        (&["bake"], 3, "unrecognized subcommand"),
        (
            &["test", "/nowhere/image", "--etcdctl", "/bin/true"],
            1,
            "/nowhere/image is missing",
        ),
    ] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let output = run_builder(arguments, dir.path());
        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8_lossy(&printed);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {printed}");
        assert!(printed.contains(expected), "{printed}");
    }
}

#[test]
fn builder_names_all_missing_tools_at_once() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let check = |subcommand: &str, own_tool: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_provision-image"));
        command.arg(subcommand).env("PATH", dir.path()).current_dir(dir.path());
        let output = command.output().expect("it runs");
        let printed = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{printed}");
        assert!(
            printed.contains("mmdebstrap mtools") && printed.contains(own_tool),
            "{printed}"
        );
    };
    check("base", "qemu-utils");
    check("inputs", "binutils");
    check("build", "qemu-system");
}

/// The stand-in for mmdebstrap packs a tree with the files of an amd64 system that the disk's assembly reads.
#[cfg(target_arch = "x86_64")]
#[test]
#[ignore = "needs root, qemu-img and other programs"]
fn build_under_sudo_changes_the_owner_only_of_its_own_files() {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

    use prerequisites::Need;

    const CALLER: u32 = 1234;
    const OTHER: u32 = 4321;
    prerequisites::require!(
        Need::Root,
        Need::File("/usr/lib/grub/i386-pc/boot.img"),
        ["qemu-img", "mformat", "sfdisk", "mke2fs", "grub-mkimage"],
        ["dpkg-architecture", "systemctl"],
        Need::File("/usr/share/keyrings/debian-archive-keyring.gpg"),
    );
    let dir = tempfile::tempdir().expect("a temporary directory");
    let write = |name: &str, content: &str| {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(&path, content).expect("a file");
        path
    };
    for name in [
        "tree/vmlinuz",
        "tree/etc/hostname",
        "tree/boot/signed/usr/lib/shim/shimx64.efi.signed",
        "tree/boot/signed/usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed",
        "system/files/etc/motd",
        "pool/other.qcow2",
        "pool/vm/disk.qcow2",
    ] {
        write(name, "content");
    }
    write(
        "system/system.toml",
        "name = 'tiny'\nsuite = 'bookworm'\nsize = '1GiB'\npackages = ['dash']\n",
    );
    let pack = "#!/bin/sh\ncat >sources\nfor word; do case $word in *.tar) tar -C tree -cf \"$word\" . ;; esac; done\n";
    fs::set_permissions(write("bin/mmdebstrap", pack), fs::Permissions::from_mode(0o755)).expect("a mode");
    let foreign = ["pool", "pool/other.qcow2", "pool/vm", "pool/vm/disk.qcow2"].map(|name| dir.path().join(name));
    for path in &foreign {
        chown(path, Some(OTHER), Some(OTHER)).expect("an owner");
    }

    let search_path = std::env::var("PATH").expect("a search path");
    let output = Command::new(env!("CARGO_BIN_EXE_provision-image"))
        .args(["base", "--system=system", "--out=pool", "--cache=pool/new/cache"])
        .arg("--mirror=http://mirror.example/debian")
        .env("PATH", format!("{}/bin:{search_path}", dir.path().display()))
        .envs(["SUDO_UID", "SUDO_GID"].map(|name| (name, CALLER.to_string())))
        .current_dir(dir.path())
        .output()
        .expect("it runs");
    assert!(output.status.success(), "{output:?}");

    let sources = fs::read_to_string(dir.path().join("sources")).expect("the input of mmdebstrap");
    assert_eq!(sources.matches(" http://mirror.example/debian").count(), 3, "{sources}");

    assert!(dir.path().join("pool/tiny-base.qcow2").is_file());
    let mut paths = vec![dir.path().join("pool")];
    while let Some(path) = paths.pop() {
        let found = fs::metadata(&path).expect("it exists");
        let owner = if foreign.contains(&path) { OTHER } else { CALLER };
        assert_eq!((found.uid(), found.gid()), (owner, owner), "{}", path.display());
        let entries = fs::read_dir(&path).into_iter().flatten();
        paths.extend(entries.map(|entry| entry.expect("an entry").path()));
    }
}
