//! Runs the Makefile with stand-ins for Cargo, apt and the user's tools, so nothing is compiled or installed.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

/// Each stand-in is a shell script. A shell writes them, because a file that a threaded process has open for writing
/// cannot be executed (ETXTBSY).
const STAND_INS: &str = r#"
    program() { printf '#!/bin/sh\n%s\n' "$2" >"$1" && chmod +x "$1"; }
    mkdir -p bin target/programs/bin
    program bin/cargo '[ $1 != --version ] || exit 0; echo "cargo $* with $(packer version)"; exit 1'
    program bin/apt-get 'echo "apt-get $*"; exit 1'
    # The default user of a cloud image, whom `sudo --validate` would ask for a password.
    program bin/id 'echo 1000'
    program bin/sudo '[ "$1" != --validate ] && [ -z "$NO_SUDO" ] && exec "$@"'
    program bin/unshare '[ -z "$NO_NAMESPACES" ] || { echo "unshare: $NO_NAMESPACES" >&2; exit 1; }'
    program bin/dpkg 'echo amd64'
    program bin/dpkg-query 'case " $MISSING " in *" $4 "*) ;; *) printf "ii " ;; esac'
    program bin/qemu-system-x86_64 true
    program bin/packer 'if [ "$1" = version ]; then echo Packer v1.15.1; else echo "$PLUGIN"; fi'
    program target/programs/bin/packer 'echo Packer v1.6.6'
    mkdir -p packaging/tools
    cp "$CHECKOUT"/packaging/tools/install-packages "$CHECKOUT"/packaging/tools/check-machine packaging/tools
    program packaging/tools/with-heartbeat 'shift; exec "$@"'
"#;
const QEMU_PLUGIN: &str = "packer-plugin-qemu";

/// Returns the output of `make`, which ends at the first call of Cargo or apt.
fn make(target: &str, missing_packages: &str, plugin: &str) -> String {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    for name in ["Makefile", "tests"] {
        symlink(checkout.join(name), dir.path().join(name)).expect("a link");
    }
    let search_path = std::env::var("PATH").expect("a search path");
    let output = Command::new("sh")
        .args(["-ec", &format!("{STAND_INS} make {target} 2>&1")])
        .env_clear()
        .env("PATH", format!("{}/bin:{search_path}", dir.path().display()))
        .env("CHECKOUT", checkout)
        .envs([("MISSING", missing_packages), ("PLUGIN", plugin)])
        .current_dir(dir.path())
        .output()
        .expect("it runs");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn missing_tools_are_named_before_anything_compiles() {
    for target in ["appliance", "cluster", "image", "image-base", "image-inputs"] {
        let printed = make(target, "fdisk mtools", QEMU_PLUGIN);
        assert!(printed.contains("missing: fdisk mtools"), "{target}: {printed}");
        assert!(!printed.contains("cargo build"), "{target}: {printed}");
    }
}

#[test]
fn machine_that_cannot_bake_is_referred_to_make_run() {
    let printed = make("appliance", "fdisk", QEMU_PLUGIN);
    assert!(printed.contains("hint: `make run`"), "{printed}");
}

#[test]
fn bake_needs_either_user_namespaces_or_sudo() {
    for (arguments, expected) in [
        ("image NO_SUDO=1", "cargo build"),
        ("image NO_NAMESPACES=denied", "cargo build"),
        ("image NO_SUDO=1 NO_NAMESPACES=denied", "namespaces (unshare: denied)"),
    ] {
        let printed = make(arguments, "", QEMU_PLUGIN);
        assert!(printed.contains(expected), "{arguments}: {printed}");
    }
}

#[test]
fn own_packer_and_qemu_are_used_except_in_tests() {
    for (target, expected) in [("image", "with Packer v1.15.1"), ("job", "with Packer v1.6.6")] {
        let printed = make(target, "packer qemu-system-x86", QEMU_PLUGIN);
        assert!(printed.contains(expected), "{target}: {printed}");
    }
}

#[test]
fn missing_plugin_stops_a_bake_but_not_its_inputs() {
    for (target, expected) in [("image", "packer plugins install"), ("image-inputs", "cargo build")] {
        let printed = make(target, "", "");
        assert!(printed.contains(expected), "{target}: {printed}");
    }
}

#[test]
fn server_and_builder_select_only_the_empty_example() {
    for (target, binary) in [("run", "holdfast"), ("appliance", "provision-image")] {
        let printed = make(target, "", QEMU_PLUGIN);
        let expected = format!("cargo build --workspace --example test_features --bin {binary} with");
        assert!(printed.contains(&expected), "{target}: {printed}");
    }
}
