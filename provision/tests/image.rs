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
struct Installation {
    dir: tempfile::TempDir,
}

impl Installation {
    fn new() -> Installation {
        // On the same file system as the binary, so that a hard link works.
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        let program = dir.path().join("provision");
        std::fs::hard_link(env!("CARGO_BIN_EXE_provision"), program).expect("a link");
        Installation { dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Installs the stub builder.
    fn builder_in(&self, dir: &Path) -> PathBuf {
        std::fs::create_dir_all(dir).expect("a directory");
        let path = dir.join("provision-image");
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
fn builder_inherits_arguments_streams_and_exit_status() {
    let installation = Installation::new();
    let in_path = installation.builder_in(&installation.path("in-path"));
    let arguments = ["--json", "image", "build", "--raw", "--image", "two words"];
    let check = |builder: &Path| {
        let (id, output) = installation.run(&arguments, "hello\n");
        let printed = String::from_utf8_lossy(&output.stdout);
        let expected = format!(
            "{} as {id} for {}: {} (hello)\n",
            builder.display(),
            installation.path("provision").display(),
            arguments.join(" ")
        );
        assert_eq!(printed, expected);
        assert_eq!(output.stderr, b"progress\n");
        assert_eq!(output.status.code(), Some(9));
    };
    check(&in_path);
    // A builder next to the binary takes precedence over `PATH`.
    check(&installation.builder_in(installation.dir.path()));
    let (_, output) = installation.run(&["image", "stop"], "die\n");
    assert_eq!(output.status.signal(), Some(15));
}

#[test]
fn missing_builder_error_names_the_package() {
    let installation = Installation::new();
    let (_, output) = installation.run(&["image", "build"], "");
    let printed = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    for part in ["package holdfast-image", "cargo build -p provision-image"] {
        assert!(printed.contains(part), "{printed}");
    }
    let (_, output) = installation.run(&["image", "build", "--json"], "");
    let event: serde_json::Value = serde_json::from_slice(&output.stdout).expect("one event");
    assert!(event["error"].is_string(), "{event}");
    // Argument parsing and the commands that run in a guest do not need the builder.
    let (_, output) = installation.run(&["image", "build", "--nonsense"], "");
    assert_eq!(output.status.code(), Some(3));
    let checks = "[[booted]]\nfolder = '/proc'\n[[booted]]\nabsent = '/proc'\n";
    let (_, output) = installation.run(&["image", "check", "--json", "-"], checks);
    assert_eq!(output.status.code(), Some(9), "{output:?}");
    let printed = String::from_utf8_lossy(&output.stdout);
    let result: serde_json::Value =
        serde_json::from_str(printed.lines().next().unwrap_or_default()).expect("the result");
    assert_eq!(result["result"][0]["passed"], true, "{printed}");
    assert_eq!(result["result"][1]["found"], "is there", "{printed}");
}
