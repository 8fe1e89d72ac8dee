//! Tests the binary, both as `provision image` invokes it and when run directly.

use std::path::Path;
use std::process::{Command, Output};

/// Runs the binary in a writable directory.
fn builder(arguments: &[&str], folder: &Path) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_provision-image"));
    let run = command.args(arguments).current_dir(folder).output();
    run.expect("it runs")
}

#[test]
fn arguments_of_the_provisioner_mean_the_same_as_its_own() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let into = |name: &str| folder.path().join(name).display().to_string();
    let (own, passed_on) = (into("own"), into("passed-on"));
    for (arguments, into) in [
        (&["export", "--json", &own][..], &own),
        (
            &["--json", "--config", "image", "image", "export", &passed_on],
            &passed_on,
        ),
    ] {
        let ended = builder(arguments, folder.path());
        assert_eq!(ended.status.code(), Some(0), "{ended:?}");
        let event: serde_json::Value = serde_json::from_slice(&ended.stdout).expect("one event");
        assert_eq!(event["result"]["folder"], **into, "{event}");
        assert!(Path::new(into).join("images/single/image.toml").is_file());
    }
}

#[test]
fn it_ends_with_the_exit_codes_of_the_provisioner() {
    for (arguments, code, said) in [
        (&["--help"][..], 0, "Bake an image"),
        (&["bake"], 3, "unrecognized subcommand"),
        (
            &["test", "/nowhere/image", "--etcdctl", "/bin/true"],
            1,
            "/nowhere/image is missing",
        ),
    ] {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let ended = builder(arguments, folder.path());
        let printed = [ended.stdout, ended.stderr].concat();
        let printed = String::from_utf8_lossy(&printed);
        assert_eq!(ended.status.code(), Some(code), "{arguments:?}: {printed}");
        assert!(printed.contains(said), "{printed}");
    }
}
