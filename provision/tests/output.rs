//! Every command fails if its result cannot be written, but not if the reader closes the pipe early.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::{Command, Stdio};

/// The exit code and errors of `provision ARGUMENTS` with this `stdout`.
fn run_with_stdout(arguments: &[&str], stdout: impl Into<Stdio>) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_provision"))
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(stdout)
        .output()
        .expect("it runs");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code(), stderr)
}

fn full_disk() -> File {
    let opened = OpenOptions::new().write(true).open("/dev/full");
    opened.expect("a device that is always full")
}

/// The write end of a pipe without a reader.
fn closed_pipe() -> std::io::PipeWriter {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    writer
}

#[test]
#[ignore = "slow"]
fn command_fails_if_stdout_is_full_but_not_if_pipe_is_closed() {
    let tree = tempfile::tempdir().expect("temporary directory");
    let root = tree.path().to_str().expect("UTF-8");
    let config = format!("{root}/provision.toml");
    // The socket reserves a port without listening, so connections to the port are refused while the socket exists.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    let any = "127.0.0.1:0".parse().expect("an address");
    socket.bind(any).expect("a free port");
    let port = socket.local_addr().expect("an address").port();
    let text = format!("[listen]\nclient = [\"http://127.0.0.1:{port}\"]\n");
    std::fs::write(&config, text).expect("configuration");
    let commands: [&[&str]; 17] = [
        &["--help"],
        &["--version"],
        &["backup", "create", "--help"],
        &["init-config"],
        &["init-config", "--json"],
        &["explain"],
        &["explain", "storage.quota"],
        &["explain", "--json", "2"],
        &["completion", "bash"],
        &["man"],
        &["metrics", "--stdout", "--config", &config],
        &["backup", "list", "--dir", root],
        &["backup", "list", "--dir", root, "--json"],
        &["apply", "--plan", "--root", root],
        &["report", "--no-checks", "--out", "-", "--config", &config],
        &["render", "--show-origin", "--out", root],
        // A command that fails for another reason keeps the exit code of that failure.
        &["--json", "--config", "/nowhere", "plan"],
    ];
    for arguments in commands {
        let (usual, _) = run_with_stdout(arguments, Stdio::null());
        let usual = usual.expect("it exits normally");
        let (full, stderr) = run_with_stdout(arguments, full_disk());
        assert_eq!(full, Some(usual.max(1)), "{arguments:?}: {stderr}");
        let (closed, stderr) = run_with_stdout(arguments, closed_pipe());
        assert_eq!(closed, Some(usual), "{arguments:?}: {stderr}");
        assert!(!stderr.contains("panicked"), "{stderr}");
    }
    let (_, stderr) = run_with_stdout(&["init-config"], full_disk());
    assert!(stderr.contains("No space left"), "{stderr}");
}

#[test]
fn report_is_written_even_if_config_is_missing() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let path = dir.path().join("report");
    let path = path.to_str().expect("UTF-8");
    let arguments = ["report", "--no-checks", "--out", path, "--config", "/nowhere"];
    let (code, stderr) = run_with_stdout(&arguments, Stdio::null());
    assert_eq!(code, Some(0), "{stderr}");
    let text = std::fs::read_to_string(path).expect("a report");
    assert!(text.contains("\n  status: exit code 3\n"), "{text}");
    assert!(text.contains("\n=== status\nerror: "), "{text}");
    assert!(text.contains("\n=== memory\nMemTotal:"), "{text}");
    let mode = std::fs::metadata(path).expect("readable").permissions();
    assert_eq!(mode.mode() & 0o777, 0o600);
    let (code, stderr) = run_with_stdout(&arguments, Stdio::null());
    assert_eq!(code, Some(1), "an existing file stays");
    assert!(stderr.contains(path), "{stderr}");
}

#[test]
fn lines_have_a_priority_only_on_the_stream_that_journal_stream_names() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let errors = |journal: &str| {
        let create = |name: &str| File::create(dir.path().join(name)).expect("a file");
        let (stdout, stderr) = (create("stdout"), create("stderr"));
        let journal = std::fs::metadata(dir.path().join(journal)).expect("a file");
        Command::new(env!("CARGO_BIN_EXE_provision"))
            .args(["--config", "/nowhere", "plan"])
            .env("JOURNAL_STREAM", format!("{}:{}", journal.dev(), journal.ino()))
            .stdout(stdout)
            .stderr(stderr)
            .status()
            .expect("it runs");
        std::fs::read_to_string(dir.path().join("stderr")).expect("a file")
    };
    for (journal, start) in [("stderr", "<3>error: "), ("stdout", "error: "), (".", "error: ")] {
        let text = errors(journal);
        assert!(text.starts_with(start), "{journal}: {text}");
        assert!(text.ends_with("provision init-config\n"), "{text}");
        assert_eq!(text.lines().count() == 1, journal == "stderr", "{text}");
    }
}
