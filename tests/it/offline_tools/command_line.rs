//! Behaviour that all tools share: help, environment variables and output errors.

use std::fs;
use std::process::Stdio;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::offline_tool::{command, run};

use super::{FIXTURE, path_str};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcdctl_variables_behave_as_in_etcdctl() {
    let member = FIXTURE
        .plaintext("the test empties the TLS variables")
        .start(Product::subject())
        .await;
    let dir = MemberDir::new();
    let backup = dir.sibling_path("backup");
    let endpoint = member.endpoint();
    // Empty variables count as unset.
    let mut save = command(["snapshot", "save", path_str(&backup), "--endpoints", &endpoint]);
    for variable in ["CACERT", "CERT", "KEY", "USER", "PASSWORD", "ENDPOINTS"] {
        save.env(format!("ETCDCTL_{variable}"), "");
    }
    let saved = save.output().expect("it can be run");
    assert!(saved.status.success(), "{saved:?}");

    for tool in [&["snapshot", "save"][..], &["level"], &["undo"], &["du"]] {
        let mut help = command(tool);
        help.arg("--help").env("ETCDCTL_USER", "root:opensesame");
        let help = help.env("ETCDCTL_PASSWORD", "opensesame").output();
        let help = String::from_utf8(help.expect("it can be run").stdout).expect("text");
        assert_contains(&help, "ETCDCTL_USER");
        assert!(!help.contains("opensesame"), "{help}");
    }
}

#[test]
fn help_lists_every_tool() {
    let help = run(["--help"]).success();
    for tool in [
        "snapshot", "history", "undo", "du", "level", "check", "defrag", "hashkv", "inspect", "settings",
    ] {
        assert!(help.contains(&format!("\n  {tool} ")), "{tool}");
        let own = run([tool, "--help"]).success();
        assert_contains(&own, &format!("holdfast {tool}"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_write_error_fails_but_closed_pipe_does_not() {
    let member = FIXTURE.start(Product::subject()).await;
    member.client().put("key", "value").await.expect("a put");
    let dir = member.stop();
    let data = dir.data();
    let data = path_str(&data);
    let full = || {
        let opened = fs::OpenOptions::new().write(true).open("/dev/full");
        Stdio::from(opened.expect("a device that is always full"))
    };
    let closed = || {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        Stdio::from(writer)
    };
    let commands: [&[&str]; 7] = [
        &["--help"],
        &["--version"],
        &["check", "--help"],
        &["check", "--data-dir", data],
        &["hashkv", "--data-dir", data],
        &["inspect", "--data-dir", data, "keys"],
        // An error prints no result, and keeps its exit code even if the message cannot be written.
        &["check", "--no-such-flag"],
    ];
    for arguments in commands {
        let ended = |stdout: Stdio, stderr: Stdio| {
            let mut command = command(arguments);
            let ended = command.stdout(stdout).stderr(stderr).status();
            ended.expect("it runs").code()
        };
        let usual = ended(Stdio::null(), Stdio::null());
        let when_full = match usual {
            Some(0) => Some(1),
            other => other,
        };
        assert_eq!(ended(full(), Stdio::null()), when_full, "{arguments:?}");
        assert_eq!(ended(full(), full()), when_full, "{arguments:?}");
        assert_eq!(ended(closed(), Stdio::null()), usual, "{arguments:?}");
    }
    let refused = command(["--no-such-flag"]).stderr(full()).status();
    assert_eq!(refused.expect("it runs").code(), Some(2));
}
