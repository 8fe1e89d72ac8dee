//! Failures of `provision apply`: it reports the cause and leaves the tree unchanged.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::process::Command;

use prerequisites::{Need, require};

/// The account files of `systemd-sysusers`.
const ACCOUNTS: [&str; 5] = ["etc/passwd", "etc/shadow", "etc/group", "etc/gshadow", "etc/.pwd.lock"];

/// Creates the smallest Debian directory tree that systemd's tools accept.
fn tree() -> tempfile::TempDir {
    let tree = tempfile::tempdir().expect("temporary directory");
    for dir in ["etc/systemd/system", "usr/lib/systemd/system", "usr/bin", "var/lib"] {
        std::fs::create_dir_all(tree.path().join(dir)).expect("directory");
    }
    let target = tree.path().join("usr/lib/systemd/system/multi-user.target");
    std::fs::write(target, "[Unit]\nDescription=x\n").expect("target");
    tree
}

/// The mode and content (or link target) of everything below `tree`. The account files are left out, because a rollback
/// keeps the accounts, as its error message says.
fn content(tree: &Path) -> BTreeMap<String, (u32, Vec<u8>)> {
    let mut found = BTreeMap::new();
    let mut dirs = vec![tree.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).expect("directory") {
            let path = entry.expect("entry").path();
            let name = path.strip_prefix(tree).expect("below").display().to_string();
            if ACCOUNTS.contains(&name.trim_end_matches('-')) {
                continue;
            }
            let metadata = std::fs::symlink_metadata(&path).expect("metadata");
            let held = if metadata.is_dir() {
                dirs.push(path.clone());
                Vec::new()
            } else if metadata.is_symlink() {
                let to = std::fs::read_link(&path).expect("link");
                to.into_os_string().into_encoded_bytes()
            } else {
                std::fs::read(&path).expect("file")
            };
            found.insert(name, (metadata.mode(), held));
        }
    }
    found
}

/// Applies the default configuration to `tree`, through the command `wrapper`. Returns the exit code and the output.
fn apply(wrapper: &[&str], tree: &Path) -> (i32, String) {
    let provision = env!("CARGO_BIN_EXE_provision");
    let command = [wrapper, &[provision, "apply", "--root"]].concat();
    let result = Command::new(command[0])
        .args(&command[1..])
        .arg(tree)
        .output()
        .expect("run");
    let output = [result.stdout, result.stderr].concat();
    let output = String::from_utf8_lossy(&output).into_owned();
    (result.status.code().expect("an exit code"), output)
}

/// Expects exit code 1, `words` in the output, and an unchanged tree.
#[track_caller]
fn check_fails_cleanly(wrapper: &[&str], tree: &Path, words: &str) {
    let before = content(tree);
    let (code, output) = apply(wrapper, tree);
    assert_eq!(code, 1, "{output}");
    assert!(output.contains(words), "{output}");
    assert_eq!(content(tree), before, "{output}");
}

#[test]
#[ignore = "needs root, systemctl and other programs"]
fn permission_denied_changes_nothing() {
    const OTHER_UID: u32 = 12_345;
    require!(Need::Root, "systemctl", "systemd-sysusers", "setpriv");
    // Without these capabilities root is subject to file permissions like any user.
    let wrapper = [
        "setpriv",
        "--inh-caps=-all",
        "--bounding-set=-dac_override,-dac_read_search",
    ];
    for dir in ["etc", "etc/systemd/system", "var/lib"] {
        let tree = tree();
        let location = tree.path().join(dir);
        chown(&location, Some(OTHER_UID), Some(OTHER_UID)).expect("owner");
        std::fs::set_permissions(&location, PermissionsExt::from_mode(0o755)).expect("mode");
        check_fails_cleanly(&wrapper, tree.path(), "Permission denied");
    }
}

#[test]
#[ignore = "needs root, systemctl and systemd-sysusers"]
fn read_only_file_system_changes_nothing() {
    require!(Need::Root, "systemctl", "systemd-sysusers");
    let tree = tree();
    let script = "mount --bind \"$TREE\" \"$TREE\" && mount -o remount,bind,ro \"$TREE\" && exec \"$@\"";
    let variable = format!("TREE={}", tree.path().display());
    let wrapper = ["env", &variable, "unshare", "--mount", "sh", "-c", script, "sh"];
    check_fails_cleanly(&wrapper, tree.path(), "Read-only file system");
}

#[test]
#[ignore = "needs systemctl and systemd-sysusers"]
fn symlinks_at_target_paths_are_not_followed() {
    require!("systemctl", "systemd-sysusers");
    let outside = tempfile::tempdir().expect("temporary directory");
    let file = outside.path().join("file");
    std::fs::write(&file, "somebody's").expect("file");
    for (location, to) in [
        ("etc/holdfast", outside.path()),
        ("var/lib/provision", outside.path()),
        ("etc/holdfast/holdfast.env", &file),
        ("etc/systemd/system/holdfast.service", &file),
    ] {
        let tree = tree();
        let link = tree.path().join(location);
        std::fs::create_dir_all(link.parent().expect("a directory")).expect("directory");
        symlink(to, &link).expect("link");
        let before = content(tree.path());
        let (code, output) = apply(&[], tree.path());
        assert_ne!(code, 0, "{location}: {output}");
        assert!(output.contains(location), "{location}: {output}");
        assert_eq!(content(tree.path()), before, "{location}: {output}");
        let names = content(outside.path());
        assert_eq!(names.len(), 1, "{location}: {output}");
        assert_eq!(names["file"].1, b"somebody's", "{location}: {output}");
    }
}

#[test]
#[ignore = "slow"]
fn full_disk_rolls_back_and_rerun_succeeds() {
    require!(Need::Root, "systemctl", "systemd-sysusers");
    let whole = tree();
    let (code, output) = apply(&[], whole.path());
    assert_eq!(code, 0, "{output}");
    let script = "mount -t tmpfs -o size=$SIZE apply-test \"$TREE\" && cp -a \"$FROM\"/. \"$TREE\" && \"$@\"
        code=$?; cp -a \"$TREE\"/. \"$TO\"; exit $code";
    let mut failures = 0;
    for pages in (1..).step_by(5) {
        let [from, location, to] = [tree(), tree(), tempfile::tempdir().expect("directory")];
        let before = content(from.path());
        let env_assignment = |name: &str, path: &Path| format!("{name}={}", path.display());
        let wrapper = [
            "env",
            &env_assignment("FROM", from.path()),
            &env_assignment("TREE", location.path()),
            &env_assignment("TO", to.path()),
            &format!("SIZE={}k", pages * 4),
            "unshare",
            "--mount",
            "sh",
            "-c",
            script,
            "sh",
        ];
        let (code, output) = apply(&wrapper, location.path());
        if code == 0 {
            break;
        }
        failures += 1;
        assert_eq!(code, 1, "{pages} pages: {output}");
        // systemd-sysusers does not report why it failed, so an error that only names the tool is accepted too.
        let names_cause = output.contains("No space left") || output.contains("systemd-sysusers");
        assert!(names_cause, "{pages} pages: {output}");
        assert_eq!(content(to.path()), before, "{pages} pages: {output}");
        let (code, output) = apply(&[], to.path());
        assert_eq!(code, 0, "{pages} pages: {output}");
        let names = |tree: &Path| content(tree).into_keys().collect::<Vec<_>>();
        assert_eq!(names(to.path()), names(whole.path()));
    }
    assert!(failures > 3, "{failures}");
}

#[test]
#[ignore = "needs systemd-sysusers and systemctl"]
fn new_wal_dir_is_refused_until_the_log_is_moved() {
    require!("systemd-sysusers", "systemctl");
    let tree = tree();
    let path = |relative: &str| tree.path().join(relative);
    let run = |command: &str| {
        let mut provision = Command::new(env!("CARGO_BIN_EXE_provision"));
        let output = provision
            .arg("--root")
            .arg(tree.path())
            .arg(command)
            .output()
            .expect("it can be run");
        (
            output.status.code(),
            String::from_utf8_lossy(&output.stdout).into_owned(),
        )
    };
    assert_eq!(run("apply").0, Some(0));
    let log = path("var/lib/holdfast/member/wal/0000000000000000-0000000000000000.wal");
    std::fs::create_dir_all(log.parent().expect("a directory")).expect("directory");
    std::fs::write(&log, "").expect("log");
    let config = "[node]\nwal_dir = \"/srv/wal\"\n";
    std::fs::write(path("etc/holdfast/provision.toml"), config).expect("configuration");
    std::fs::create_dir_all(path("srv/wal")).expect("directory");
    let (code, text) = run("apply");
    assert_eq!(code, Some(4), "{text}");
    assert!(
        text.contains("mv /var/lib/holdfast/member/wal/*.wal /srv/wal/"),
        "{text}"
    );
    std::fs::rename(&log, path("srv/wal/0000000000000000-0000000000000000.wal")).expect("moved");
    assert_eq!(run("apply").0, Some(0));
}

#[test]
#[ignore = "needs root, systemctl and systemd-sysusers"]
fn quota_is_not_lowered_below_the_database() {
    const MIB: u64 = 1 << 20;
    require!(Need::Root, "systemctl", "systemd-sysusers");
    let tree = tree();
    assert_eq!(apply(&[], tree.path()).0, 0);
    let snap = tree.path().join("var/lib/holdfast/member/snap");
    std::fs::create_dir_all(&snap).expect("directory");
    let apply_with = |quota: &str, database: u64| {
        let config = format!("schema = 1\n[storage]\nquota = \"{quota}\"\n");
        std::fs::write(tree.path().join("etc/holdfast/provision.toml"), config).expect("written");
        let file = std::fs::File::create(snap.join("db")).expect("a database");
        file.set_len(database).expect("resized");
        apply(&[], tree.path())
    };
    let (code, output) = apply_with("64MiB", 60 * MIB);
    assert_eq!(code, 4, "{output}");
    assert!(output.contains("is too low for the database of 60"), "{output}");
    assert_eq!(apply_with("64MiB", 50 * MIB).0, 0);
    // A full database blocks neither other changes nor a higher quota.
    assert_eq!(apply_with("64MiB", 70 * MIB).0, 0);
    assert_eq!(apply_with("65MiB", 70 * MIB).0, 0);
}

#[test]
#[ignore = "needs systemctl, systemd-sysusers and systemd-analyze"]
fn schedule_that_never_fires_is_refused() {
    require!("systemctl", "systemd-sysusers", "systemd-analyze");
    for (schedule, is_refused) in [("2020-01-01 02:00", true), ("*-02-30", true), ("*-02-29", false)] {
        let tree = tree();
        let config = tree.path().join("given.toml");
        std::fs::write(&config, format!("backup.on_calendar = \"{schedule}\"\n")).expect("configuration");
        let path = config.display().to_string();
        let (code, output) = apply(&["sh", "-c", "exec \"$@\" --config \"$0\"", &path], tree.path());
        assert_eq!(code != 0, is_refused, "{output}");
        assert_eq!(output.contains("no time in the future"), is_refused, "{output}");
    }
}

/// Applies `settings` to `tree`. Returns the exit code and the output.
fn apply_settings(tree: &Path, settings: &str) -> (i32, String) {
    let config = tempfile::NamedTempFile::new().expect("temporary file");
    std::fs::write(config.path(), settings).expect("configuration");
    let path = config.path().display().to_string();
    apply(&["sh", "-c", "exec \"$@\" --config \"$0\"", &path], tree)
}

#[test]
#[ignore = "needs systemctl, systemd-sysusers and systemd-analyze"]
fn directory_with_other_files_keeps_its_access() {
    require!("systemctl", "systemd-sysusers", "systemd-analyze");
    for (key, own) in [
        ("node.data_dir", "create-store"),
        ("node.wal_dir", "0.tmp"),
        ("backup.dir", "displaced.json"),
        ("tls.dir", "ca.crt"),
    ] {
        let (tree, settings) = (tree(), format!("{key} = '/data'\n"));
        let dir = tree.path().join("data");
        let mode = || dir.metadata().expect("directory").mode() & 0o777;
        let share = || {
            std::fs::set_permissions(&dir, PermissionsExt::from_mode(0o755)).expect("mode");
            std::fs::write(dir.join("dump.sql"), "rows").expect("file");
        };
        std::fs::create_dir_all(dir.join("lost+found")).expect("directory");
        std::fs::write(dir.join("aquota.user"), "").expect("file");
        share();

        let before = content(tree.path());
        let (code, output) = apply_settings(tree.path(), &settings);
        assert_ne!(code, 0, "{output}");
        assert!(
            output.contains("(dump.sql)") && output.contains("/data/holdfast"),
            "{output}"
        );
        assert_eq!(content(tree.path()), before, "{output}");

        std::fs::remove_file(dir.join("dump.sql")).expect("removed");
        let (code, output) = apply_settings(tree.path(), &settings);
        assert_eq!((code, mode() & 0o007), (0, 0), "{output}");
        let at_boot = std::fs::read_to_string(tree.path().join("usr/lib/tmpfiles.d/holdfast.conf")).expect("written");
        assert!(!at_boot.contains("/data"), "{at_boot}");

        // The other program arrives later.
        std::fs::write(dir.join(own), "").expect("file");
        share();
        let (code, output) = apply_settings(tree.path(), &settings);
        assert_eq!((code, mode()), (0, 0o755), "{output}");
    }
}
