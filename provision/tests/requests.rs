//! `provision request` serves only its own release, and answers every request that it can read with an outcome.

use std::io::Write;
use std::process::{Command, Output, Stdio};

use serde_json::{Value, json};

const RELEASE: &str = env!("CARGO_PKG_VERSION");

fn request(release: &str, name: &str, input: &str) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_provision"))
        .args(["request", release, name])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it starts");
    // A refusal does not read its input.
    let _ = child.stdin.take().expect("it is piped").write_all(input.as_bytes());
    child.wait_with_output().expect("it ends")
}

fn envelope(settings: &str) -> String {
    json!({ "command_line": ["provision", "deploy", "c.toml"], "settings": { "Sent": settings }, "request": null })
        .to_string()
}

fn result_of(name: &str, settings: &str) -> Value {
    let output = request(RELEASE, name, &envelope(settings));
    assert!(output.status.success(), "{output:?}");
    let outcome: Value = serde_json::from_slice(&output.stdout).expect("only the outcome");
    outcome["result"].clone()
}

#[test]
fn request_uses_the_settings_that_it_carries() {
    for (settings, kind, cause) in [
        ("backup.dir = '/srv/no-such-backups'", "Failed", "/srv/no-such-backups"),
        ("no_such_key = 1", "BadConfiguration", "no_such_key"),
    ] {
        let failure = &result_of("HasLocalBackups", settings)["Err"];
        assert_eq!(failure["kind"], kind);
        assert!(failure["cause"].to_string().contains(cause), "{failure}");
    }
}

#[test]
fn request_that_cannot_be_served_has_no_outcome() {
    let whole = envelope("");
    for (release, name, input, code, cause) in [
        ("0.5.0", "HasLocalBackups", &whole[..], 8, "no request of release 0.5.0"),
        ("99.0.0", "Unknown", "", 8, "no request of release 99.0.0"),
        (RELEASE, "Unknown", &whole, 3, "no request Unknown"),
        (RELEASE, "HasLocalBackups", &whole[..whole.len() - 1], 3, "cannot read"),
    ] {
        let output = request(release, name, input);
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(cause), "{output:?}");
        assert!(output.stdout.is_empty(), "{output:?}");
    }
}
