//! Tests which of the server's tools the commands run. Each call reads a whole database.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use holdfast_tests::tools::holdfast;

use crate::host::{Host, run_command};
use crate::member::single_member;

/// Runs `provision`, and returns the calls of the server's tools, except those that read no values.
fn calls(host: &Host, arguments: &[&str]) -> Vec<String> {
    let (server, log) = (host.path("server"), host.path("calls"));
    let script = format!(
        "#!/bin/sh\necho \"$*\" >>'{}'\nexec '{}' \"$@\"\n",
        log.display(),
        holdfast().display()
    );
    std::fs::write(&server, script).expect("a script");
    std::fs::set_permissions(&server, std::fs::Permissions::from_mode(0o755)).expect("executable");
    std::fs::write(&log, "").expect("a log");

    let [backups, state, _] = host.path_flags();
    run_command(
        host.command(arguments)
            .args([backups, state])
            .arg("--server")
            .arg(&server),
    )
    .expect(0);

    let is_name = |word: &&str| word.bytes().all(|byte| byte.is_ascii_lowercase());
    let describe = |line: &str| {
        let name = line.split(' ').take_while(is_name);
        let flag = line
            .split(' ')
            .filter(|word| ["--position-only", "--users"].contains(word));
        Vec::from_iter(name.chain(flag)).join(" ")
    };
    let lines = std::fs::read_to_string(log).expect("the log");
    let calls = lines.lines().map(describe);
    calls
        .filter(|call| !["", "inspect"].contains(&call.as_str()) && !call.contains("--users"))
        .collect()
}

fn restore(host: &Host, data: &Path, more: &[&str]) -> Vec<String> {
    let data = format!("--data-dir={}", data.display());
    let arguments = ["restore", "--no-service", "--confirm=holdfast-cluster", &data];
    calls(host, &[&arguments, more].concat())
}

#[test]
fn backups_and_restores_verify_a_snapshot_in_one_call() {
    let (_dir, member) = single_member(10, 100);
    let host = Host::for_member(&member, "");
    assert_eq!(calls(&host, &["backup", "create"]), ["snapshot verify"]);
    assert_eq!(calls(&host, &["backup", "verify"]), ["snapshot verify"]);

    let expected = [
        "snapshot export --position-only",
        "snapshot verify",
        "snapshot restore",
        "check",
    ];
    let data = member.kill();
    assert_eq!(restore(&host, &data, &[]), expected);
    assert_eq!(restore(&host, &data, &[&host.names()[0]]), expected);

    // The restores have neither moved nor changed the backup.
    host.backup("verify", &["--all"]).expect(0);
}
