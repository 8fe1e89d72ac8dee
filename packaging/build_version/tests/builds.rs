//! Builds a small project that uses the macro, from each kind of source.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

const MANIFEST: &str = r#"
[package]
name = "sample"
version = "1.2.3"
edition = "2024"
[dependencies]
build_version.path = "packaging/build_version"
[workspace]
"#;
const MACRO_MANIFEST: &str = "[package]\nname = 'build_version'\nedition = '2024'\n[lib]\nproc-macro = true\n";
const MAIN: &str = r#"fn main() { print!("{}", build_version::version!()); }"#;

/// Runs a shell script in `dir`, without the settings of the user and of the outer build, and returns its output.
#[track_caller]
fn run(dir: &Path, script: &str) -> String {
    let kept = ["PATH", "HOME", "RUSTUP_HOME", "RUSTUP_TOOLCHAIN"];
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(dir)
        .env_clear()
        .envs(std::env::vars_os().filter(|(name, _)| kept.iter().any(|kept| name == kept)))
        .envs([("GIT_CONFIG_GLOBAL", "/dev/null"), ("GIT_CONFIG_NOSYSTEM", "1")])
        .envs([("CARGO", env!("CARGO")), ("CARGO_PROFILE_DEV_DEBUG", "false")])
        .output()
        .expect("sh runs");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{script}: {errors}");
    String::from_utf8(output.stdout).expect("text")
}

/// A temporary directory, and the project's repository in it. The repository has no commit yet.
fn project() -> (TempDir, PathBuf) {
    let top = tempfile::tempdir().expect("temporary directory");
    let dir = top.path().join("project");
    for (path, text) in [
        ("Cargo.toml", MANIFEST),
        (".gitignore", "target"),
        (".gitattributes", include_str!("../../../.gitattributes")),
        ("src/main.rs", MAIN),
        ("src/lib.rs", ""),
        ("tests/it.rs", ""),
        ("packaging/build_version/Cargo.toml", MACRO_MANIFEST),
        ("packaging/build_version/src/lib.rs", include_str!("../src/lib.rs")),
        ("packaging/build_version/archived-commit", "$Format:%ct %H$\n"),
    ] {
        let path = dir.join(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("directory");
        fs::write(path, text).expect("file");
    }
    run(&dir, "$CARGO generate-lockfile --offline; git init; git add .");
    (top, dir)
}

/// Commits at `time`, and returns the version that a build must have.
fn commit(dir: &Path, time: &str) -> String {
    let git = "git -c user.name=Test -c user.email=test@example.com";
    let script = format!("GIT_COMMITTER_DATE='{time}' {git} commit --quiet --allow-empty --message=test");
    run(dir, &script);
    let utc = run(dir, &format!("date --utc --date='{time}' +%Y%m%d%H%M%S"));
    format!("1.2.3+{}.g{}", utc.trim(), &run(dir, "git rev-parse HEAD")[..8])
}

fn built_version(dir: &Path) -> String {
    run(dir, "$CARGO run --offline")
}

/// Builds the binary and the test, and returns the kinds of the targets that were compiled.
fn recompiled(dir: &Path) -> Vec<String> {
    let messages = run(dir, "$CARGO build --offline --test it --message-format=json");
    let compiled = messages.lines().filter(|line| line.contains(r#""fresh":false"#));
    let kind = |line: &str| Some(line.split_once(r#""kind":[""#)?.1.split('"').next()?.to_owned());
    compiled.filter_map(kind).collect()
}

#[test]
#[ignore = "needs git"]
fn new_commit_recompiles_only_the_binary() {
    prerequisites::require!("git");
    let (_top, dir) = project();
    commit(&dir, "2026-12-31 23:59:59 +0000");
    recompiled(&dir);
    for (change, time) in [
        (":", "2027-01-01 00:30:00 +0100"),
        ("git pack-refs --all", "2028-02-29 12:00:00 +0000"),
        ("git switch --detach", "2028-03-01 00:00:00 +0000"),
    ] {
        run(&dir, change);
        recompiled(&dir);
        assert_eq!(recompiled(&dir), [""; 0], "{change}");
        let expected = commit(&dir, time);
        assert_eq!(recompiled(&dir), ["bin"], "{change}");
        assert_eq!(run(&dir, "target/debug/sample"), expected, "{change}");
    }
}

#[test]
#[ignore = "needs git"]
fn version_follows_head_in_worktrees_and_copies_and_without_a_reflog() {
    prerequisites::require!("git");
    let (top, dir) = project();
    assert_eq!(built_version(&dir), "1.2.3");
    let first = commit(&dir, "2026-01-01 00:00:00 +0000");
    assert_eq!(built_version(&dir), first);

    run(&dir, "cp -a . ../copy; git worktree add ../tree; cp -a target ../tree");
    for other in ["copy", "tree"].map(|name| top.path().join(name)) {
        for time in ["2026-02-01 00:00:00 +0000", "2026-03-01 00:00:00 +0000"] {
            let expected = commit(&other, time);
            assert_eq!(built_version(&other), expected, "{}", other.display());
        }
    }

    let without_reflog = "git config core.logAllRefUpdates false; rm -r .git/logs; git pack-refs --all";
    run(&dir, without_reflog);
    assert_eq!(built_version(&dir), first);
    let expected = commit(&dir, "2026-04-01 00:00:00 +0000");
    assert_eq!(built_version(&dir), expected);
}

#[test]
#[ignore = "needs git"]
fn archive_keeps_its_commit_inside_another_repository() {
    prerequisites::require!("git");
    let (top, dir) = project();
    let expected = commit(&dir, "2026-01-01 00:00:00 +0000");
    run(&dir, "git archive --prefix=archive/ HEAD | tar -x -C ..; rm -rf .git");
    run(top.path(), "git init");
    commit(top.path(), "2027-01-01 00:00:00 +0000");
    assert_eq!(built_version(&top.path().join("archive")), expected);
    assert_eq!(built_version(&dir), "1.2.3");
}

#[test]
#[ignore = "needs git"]
fn build_without_git_has_only_the_release() {
    prerequisites::require!("git");
    let (_top, dir) = project();
    let expected = commit(&dir, "2026-01-01 00:00:00 +0000");
    let script = "mkdir bin; ln -s /bin/false bin/git; PATH=$PWD/bin:$PATH $CARGO run --offline";
    assert_eq!(run(&dir, script), "1.2.3");
    assert_eq!(built_version(&dir), expected);
}

#[test]
#[ignore = "needs git"]
fn checkout_of_another_user_keeps_its_commit() {
    prerequisites::require!("git");
    let (_top, dir) = project();
    let expected = commit(&dir, "2026-01-01 00:00:00 +0000");
    // Only root can give the checkout away; for other users this is an ordinary build.
    run(&dir, "[ $(id -u) != 0 ] || chown -R 65534 .");
    assert_eq!(built_version(&dir), expected);
}

#[test]
#[ignore = "needs git"]
fn cargo_install_from_git_keeps_the_commit() {
    prerequisites::require!("git");
    let (top, dir) = project();
    let expected = commit(&dir, "2026-01-01 00:00:00 +0000");
    let script = "CARGO_HOME=$PWD/home $CARGO install --debug --git file://$PWD/project sample; home/bin/sample";
    assert_eq!(run(top.path(), script), expected);
}
