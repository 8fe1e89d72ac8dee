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
