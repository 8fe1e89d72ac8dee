//! `provision image` delegates to the image builder, which is not installed on hosts.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// A stub builder: prints how it was invoked, and kills itself with a signal if its input says so.
const BUILDER: &str = r#"#!/bin/sh
read -r word
echo "$0 as $$ for $PROVISION_PROGRAM: $* ($word)"
echo progress >&2
[ "$word" != die ] || kill -TERM $$
exit 9
"#;

/// The binary, installed alone in a temporary directory.
struct Installed {
    folder: tempfile::TempDir,
}

impl Installed {
    fn new() -> Installed {
        // On the same file system as the binary, so that a hard link works.
        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
        let program = folder.path().join("provision");
        std::fs::hard_link(env!("CARGO_BIN_EXE_provision"), program).expect("a link");
        Installed { folder }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Installs the stub builder.
    fn builder_in(&self, folder: &Path) -> PathBuf {
        std::fs::create_dir_all(folder).expect("a folder");
        let path = folder.join("provision-image");
        std::fs::write(&path, BUILDER).expect("a script");
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).expect("it is ours");
        path
    }

    /// Runs `provision ARGUMENTS` with this input. Also returns its process ID.
    fn run(&self, arguments: &[&str], input: &str) -> (u32, Output) {
        let search = format!("{}:/usr/bin:/bin", self.path("in-path").display());
        let mut child = Command::new(self.path("provision"))
            .args(arguments)
            .env("PATH", search)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("it runs");
        let mut pipe = child.stdin.take().expect("a pipe");
        // The process may already have exited without reading its input.
        let _ = pipe.write_all(input.as_bytes());
        drop(pipe);
        let id = child.id();
        (id, child.wait_with_output().expect("it ends"))
    }
}

#[test]
fn the_builder_takes_over_arguments_streams_signals_and_exit_code() {
    let installed = Installed::new();
    let in_path = installed.builder_in(&installed.path("in-path"));
    let arguments = ["--json", "image", "build", "--raw", "--image", "two words"];
    let check = |builder: &Path| {
        let (id, ended) = installed.run(&arguments, "hello\n");
        let said = String::from_utf8_lossy(&ended.stdout);
        let expected = format!(
            "{} as {id} for {}: {} (hello)\n",
            builder.display(),
            installed.path("provision").display(),
            arguments.join(" ")
        );
        assert_eq!(said, expected);
        assert_eq!(ended.stderr, b"progress\n");
        assert_eq!(ended.status.code(), Some(9));
    };
    check(&in_path);
    // A builder next to the binary takes precedence over `PATH`.
    check(&installed.builder_in(installed.folder.path()));
    let (_, ended) = installed.run(&["image", "stop"], "die\n");
    assert_eq!(ended.status.signal(), Some(15));
}

#[test]
fn a_host_without_the_builder_says_what_to_install() {
    let installed = Installed::new();
    let (_, ended) = installed.run(&["image", "build"], "");
    let said = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(1), "{said}");
    for part in ["package holdfast-image", "cargo build -p provision-image"] {
        assert!(said.contains(part), "{said}");
    }
    let (_, ended) = installed.run(&["image", "build", "--json"], "");
    let event: serde_json::Value = serde_json::from_slice(&ended.stdout).expect("one event");
    assert!(event["error"].is_string(), "{event}");
    // Argument parsing and the commands that run in a guest do not need the builder.
    let (_, ended) = installed.run(&["image", "build", "--nonsense"], "");
    assert_eq!(ended.status.code(), Some(3));
    let checks = "[[booted]]\nfolder = '/proc'\n[[booted]]\nabsent = '/proc'\n";
    let (_, ended) = installed.run(&["image", "check", "--json", "-"], checks);
    assert_eq!(ended.status.code(), Some(9), "{ended:?}");
    let said = String::from_utf8_lossy(&ended.stdout);
    let result: serde_json::Value =
        serde_json::from_str(said.lines().next().unwrap_or_default()).expect("the result");
    assert_eq!(result["result"][0]["passed"], true, "{said}");
    assert_eq!(result["result"][1]["found"], "is there", "{said}");
}
