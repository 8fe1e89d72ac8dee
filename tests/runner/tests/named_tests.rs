//! `tests/tools/cargo-test-named`, with which jobs select Rust tests, in a temporary crate.

use std::fs;
use std::process::{Command, Output};

const TOOL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/cargo-test-named");

/// Runs the tool in a crate with the tests `passes` and `fails`.
fn run(names: &[&str]) -> Output {
    let dir = tempfile::tempdir().unwrap();
    let manifest = "package = { name = 'sample', edition = '2021' }\nlib.path = 'lib.rs'\n[workspace]\n";
    fs::write(dir.path().join("Cargo.toml"), manifest).unwrap();
    fs::write(
        dir.path().join("lib.rs"),
        "#[test] fn passes() {} #[test] #[ignore] fn fails() { panic!() }",
    )
    .unwrap();
    Command::new(TOOL)
        .args(["--lib", "--target-dir", "target", "--", "--nocapture"])
        .args(names)
        .env_remove("RUSTC_WORKSPACE_WRAPPER")
        .current_dir(&dir)
        .output()
        .unwrap()
}

#[test]
fn only_the_named_tests_run_and_decide_the_result() {
    let passed = run(&["pass"]);
    assert!(passed.status.success(), "{passed:?}");
    assert!(
        String::from_utf8_lossy(&passed.stdout).contains("1 passed; 0 failed"),
        "{passed:?}"
    );
    assert_eq!(run(&["pass", "fail"]).status.code(), Some(101));
}

#[test]
fn name_that_matches_no_test_is_an_error() {
    let output = run(&["passes", "renamed"]);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("no test has 'renamed' in its name"),
        "{output:?}"
    );
}
