//! Tests that data stored by earlier releases can still be read.
//!
//! `formats/freeze` describes the hosts that it has stored for each release. `src/earlier_release_tests.rs` reads their
//! records and certificates. Two further archives are older than the first release.
//!
//! `formats/version-2.tar.gz` contains the data directory, the backup and the log archive of one member, all written by
//! commit 202616c on 2026-12-26 (UTC). First the key `base` was written. The backup was made at 01:33:57. `key` was set
//! to 1, 2 and 3 at 01:34:08, 01:34:10 and 01:34:11. At 01:34:13, authentication was enabled for `root:root` and the
//! key `signed` was written; these last changes were not archived.
//!
//! `formats/version-3.tar.gz` contains the backup and the log archive that commit 6259e767 wrote on 2026-12-27. The
//! backup has the key `base`. `key` was set to 1, 2 and 3 at 15:32:43, 15:32:45 and 15:32:47.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use holdfast_tests::offline_tool;
use holdfast_tests::ports::free_port;
use nix::sys::signal::Signal;
use prerequisites::require;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::disaster::{run, run_restore};
use crate::host::{Host, run_command, wait_for};
use crate::member::{Member, start, tool};
use crate::s3_server::{S3Server, SECRET, credentials};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats");
/// The frozen hosts, with the names of their members.
const HOSTS: [(&str, &str); 4] = [
    ("open", "db-1"),
    ("tls", "db-2"),
    ("deployed", "db-3"),
    ("default", "db-4"),
];

fn unpack(name: &str, dir: &Path) {
    let file = fs::File::open(format!("{FIXTURES}/{name}.tar.gz")).expect("an archive");
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(file));
    archive.unpack(dir).expect("unpacked");
}

struct Release {
    dir: TempDir,
    /// The content of its file `.tsv`.
    reports: String,
}

fn releases() -> impl Iterator<Item = Release> {
    let entries = fs::read_dir(FIXTURES).expect("a directory");
    let names = entries.map(|entry| entry.expect("an entry").file_name().into_string().expect("UTF-8"));
    let names: Vec<String> = names
        .filter_map(|name| Some(name.strip_suffix(".tsv")?.to_owned()))
        .collect();
    assert!(names.len() >= 5, "releases are missing");
    names.into_iter().map(|name| {
        eprintln!("release {name}");
        let dir = tempfile::tempdir().expect("a directory");
        unpack(&name, dir.path());
        let reports = fs::read_to_string(format!("{FIXTURES}/{name}.tsv")).expect("reports");
        Release { dir, reports }
    })
}

impl Release {
    /// Releases before 0.6.0 lack the host `default`.
    fn has(&self, host: &str) -> bool {
        host != "default" || self.dir.path().join(host).exists()
    }

    fn path(&self, host: &str, below: &str) -> PathBuf {
        self.dir.path().join(host).join(below)
    }

    /// The moment, the arguments and the output of each report on `host`, at the moments that begin with `moment`.
    fn reports(&self, host: &str, moment: &str) -> Vec<[&str; 3]> {
        let rows = self.reports.lines().map(|line| line.split('\t').collect::<Vec<_>>());
        let rows = rows.filter(|row| row[0] == host && row[1].starts_with(moment));
        let reports: Vec<_> = rows.map(|row| [row[1], row[2], row[3]]).collect();
        assert!(!reports.is_empty(), "no report on {host} at {moment}");
        reports
    }
}

/// Asserts that `member` gives the same responses, apart from the `ignored` keys.
fn assert_reports(member: &Member, reports: &[[&str; 3]], ignored: &[&str]) {
    fn remove(value: &mut Value, ignored: &[&str]) {
        match value {
            Value::Object(keys) => {
                keys.retain(|key, _| !ignored.contains(&key.as_str()));
                keys.values_mut().for_each(|value| remove(value, ignored));
            }
            Value::Array(items) => items.iter_mut().for_each(|item| remove(item, ignored)),
            _ => {}
        }
    }
    for [moment, arguments, output] in reports {
        let mut expected: Value = serde_json::from_str(output).expect("JSON");
        let mut found = tool(member, &arguments.split(' ').collect::<Vec<_>>()).expect("a response");
        remove(&mut expected, ignored);
        remove(&mut found, ignored);
        assert_eq!(found, expected, "{arguments} at {moment}");
    }
}

fn serve(data: &Path, name: &str, port: u16) -> Member {
    let mut member = start(data, name, port, &[]);
    member.wait_until_ready();
    member
}

#[test]
fn data_of_each_release_opens_with_its_history_leases_and_users() {
    for release in releases() {
        for (host, name) in HOSTS.into_iter().filter(|(host, _)| release.has(host)) {
            let data = release.path(host, "var/lib/holdfast");
            let mut member = serve(&data, name, free_port());
            let reports = [release.reports(host, "latest"), release.reports(host, "data")].concat();
            assert_reports(&member, &reports, &["raft_term", "Endpoint"]);

            // The database now has records of both releases.
            member.put("/web/a", "5");
            member.stop(Signal::SIGTERM);

            // The server only warns about an optional file that it cannot read, such as the samples of the load.
            let log = member.log();
            assert!(!log.contains("cannot read") && !log.contains("is damaged"), "{log}");
            run_command(offline_tool::command(["check", "--data-dir"]).arg(&data)).expect(0);
        }
    }
}

/// Verifies the backups of a host, and restores it to a moment of its reports. A host with a bucket has lost its disk.
fn check_restore(release: &Release, (frozen, name): (&str, &str), moment: &str) {
    let port = free_port();
    let mut host = Host::at(&format!("https://127.0.0.1:{port}"), name, "");
    let data = release.path(frozen, "var/lib/holdfast");
    fs::rename(release.path(frozen, "var/backups/holdfast"), host.backups()).expect("moved");
    fs::rename(
        release.path(frozen, "var/lib/provision/maintenance"),
        host.path("state"),
    )
    .expect("moved");

    let token = format!("test-only-{frozen}");
    let settings = format!("[cluster]\ntoken = \"{token}\"\n[backup]\narchive = {{ enabled = true }}\n");
    host.configure(&settings);
    let mut backups = host.names();
    backups.retain(|name| name.starts_with("holdfast-"));
    let newest = backups.last().expect("a backup");
    host.backup("verify", &[newest]).expect(0);

    let objects = release.path("bucket", frozen);
    let store = objects.exists().then(S3Server::plain);
    if let Some(store) = &store {
        store.import(&objects);
        let identity = release.path(frozen, "etc/credstore/backup-key");
        let identity = identity.exists().then(|| format!("identity = {identity:?}"));
        let section = store.section(&credentials(release.dir.path(), SECRET), &identity.unwrap_or_default());
        host = Host::at(&format!("https://127.0.0.1:{port}"), name, &(settings + &section));
        fs::remove_dir_all(&data).expect("removed");
        fs::create_dir(&data).expect("a directory");
        host.backup("verify", &[newest, "--remote"]).expect(0);
    }

    let reports = release.reports(frozen, moment);
    let at = format!("--at={}", reports[0][0]);
    let (target, moment_of_users) = match moment {
        "backup" => (vec![newest.as_str(), "--allow=discard:revocations"], moment),
        _ => (vec![at.as_str()], "latest"),
    };
    run(&host, "restore", &data, &[&target[..], &["--confirm", &token]].concat()).expect(0);

    // Without that flag, a restore keeps the newest users.
    let is_about_users = |report: &[&str; 3]| report[1].starts_with("user ") || report[1].starts_with("role ");
    let keys = reports.into_iter().filter(|report| !is_about_users(report));
    let users = release
        .reports(frozen, moment_of_users)
        .into_iter()
        .filter(is_about_users);
    assert_reports(
        &serve(&data, name, port),
        &Vec::from_iter(keys.chain(users)),
        &["header"],
    );
}

#[test]
fn backup_of_each_release_restores() {
    releases().for_each(|release| check_restore(&release, HOSTS[0], "backup"));
}

#[test]
fn local_archive_of_each_release_restores_a_point_in_time() {
    releases().for_each(|release| check_restore(&release, HOSTS[1], "@"));
}

#[test]
fn encrypted_archive_of_each_release_restores_every_write() {
    releases().for_each(|release| check_restore(&release, HOSTS[2], "latest"));
}

#[test]
#[ignore = "needs systemctl"]
fn plan_for_each_release_loses_nothing_and_finds_no_drift() {
    require!("systemctl");
    for release in releases() {
        // The choices that the changelog asks for.
        for (host, choice) in [
            ("open", "listen.accept_unauthenticated = true"),
            ("tls", "tls.require_users = false"),
            ("deployed", "tls.require_users = true"),
            ("default", ""),
        ] {
            if !release.has(host) {
                continue;
            }
            let dir = release.path(host, "etc/holdfast");
            fs::create_dir_all(dir.join("provision.d")).expect("a directory");
            fs::write(dir.join("provision.d/50-choice.toml"), choice).expect("written");
            let settings = fs::read_to_string(dir.join("provision.toml")).expect("settings");
            let settings = settings.replace(":s3\" }", ":s3\", encrypt_to = [] }");
            fs::write(dir.join("provision.toml"), settings).expect("written");

            let mut command = Command::new(env!("CARGO_BIN_EXE_provision"));
            let plan = run_command(command.args(["plan", "--json", "--root"]).arg(release.path(host, "")));

            // A loss would need a consent, and so give another exit code.
            let plan = plan.expect(4);
            assert_eq!(plan.result()["conflicts"], 0, "{plan:#?}");
            let mut actions = plan.lines.iter().filter_map(|line| line["action"].as_str());
            let takes_away = |action: &str| {
                ["remove", "disable", "create-store"]
                    .iter()
                    .any(|word| action.contains(word))
            };
            assert!(!actions.any(takes_away), "{plan:#?}");
        }
    }
}

#[test]
fn format_v2_data_dir_opens_and_its_backup_and_archive_restore() {
    let directory = tempfile::tempdir().expect("a directory");
    unpack("version-2", directory.path());
    let (data, port) = (directory.path().join("data"), free_port());

    // The second start reads the data that the first start migrated.
    for _ in 0..2 {
        let member = start(&data, "n1", port, &[]);
        let as_root = |arguments: &[&str]| tool(&member, &[arguments, &["--user=root:root"]].concat());
        let history = wait_for("the member", || as_root(&["history", "signed"]).ok());
        let change = &history["changes"][0];
        assert_eq!(
            (&change["time"], &change["user"]),
            (&json!("2026-12-26T01:34:13Z"), &json!("root"))
        );
        let plan = as_root(&["undo", "key", "--to=2026-12-26T01:34:10Z"]).expect("a plan");
        assert_eq!(plan["to_revision"], 3);
    }

    let url = format!("https://127.0.0.1:{port}");
    let host = Host::at(&url, "n1", "[backup]\narchive = { enabled = true }");
    fs::rename(directory.path().join("backups"), host.backups()).expect("moved");
    let listed = host.backup("list", &[]).expect(0);
    assert_eq!(
        listed.result()["archive"],
        json!(["2026-12-26T01:34:02Z", "2026-12-26T01:34:11Z"])
    );
    let not_archived = ["--at=2026-12-26T01:34:14Z", "--plan"];
    run(&host, "restore", &data, &not_archived).expect(8);
    for (at, value) in [
        ("2026-12-26T01:34:05Z", None),
        ("2026-12-26T01:34:11Z", Some("2")),
        ("latest", Some("3")),
    ] {
        run_restore(&host, &data, &["--at", at]).expect(0);
        let member = start(&data, "n1", port, &[]);
        member.leader();
        assert_eq!(member.get("base"), Some(b"0".to_vec()));
        assert_eq!(member.get("key").as_deref(), value.map(str::as_bytes), "{at}");
    }
}

#[test]
fn format_v3_backup_and_archive_restore() {
    let port = free_port();
    let host = Host::at(
        &format!("https://127.0.0.1:{port}"),
        "n1",
        "[backup]\narchive = { enabled = true }",
    );
    unpack("version-3", &host.path(""));
    let data = host.path("data");
    fs::create_dir(&data).expect("a directory");
    let backup = host.names().remove(0);
    for (argument, value) in [
        (Some(backup.as_str()), None),
        (None, Some("3")),
        (Some("--at=2026-12-27T15:32:47Z"), Some("2")),
        (Some("--at=latest"), Some("3")),
    ] {
        run_restore(&host, &data, argument.as_slice()).expect(0);
        let member = start(&data, "n1", port, &[]);
        member.leader();
        assert!(member.get("base").is_some());
        assert_eq!(member.get("key"), value.map(Vec::from), "{argument:?}");
    }
}
