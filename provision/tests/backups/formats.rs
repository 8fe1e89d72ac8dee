//! Tests that data stored by earlier releases can still be read.
//!
//! `formats/version-2.tar.gz` contains the data directory, the backup and the log archive of one member, all written by
//! commit 202616c on 2026-12-26 (UTC). First the key `base` was written. The backup was made at 01:33:57. `key` was set
//! to 1, 2 and 3 at 01:34:08, 01:34:10 and 01:34:11. At 01:34:13, authentication was enabled for `root:root` and the
//! key `signed` was written; these last changes were not archived.
//!
//! `formats/version-3.tar.gz` contains the backup and the log archive that commit 6259e767 wrote on 2026-12-27. The
//! backup has the key `base`. `key` was set to 1, 2 and 3 at 15:32:43, 15:32:45 and 15:32:47.

use std::process::Command;

use holdfast_tests::ports::free_port;
use serde_json::json;

use crate::disaster::{run, run_restore};
use crate::host::{Host, wait_for};
use crate::member::{start, tool};

#[test]
fn format_v2_data_dir_opens_and_its_backup_and_archive_restore() {
    let directory = tempfile::tempdir().expect("a directory");
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/version-2.tar.gz");
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "-xzf", archive, "-C"])
        .arg(directory.path());
    assert!(tar.status().expect("tar runs").success());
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
    std::fs::rename(directory.path().join("backups"), host.backups()).expect("moved");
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
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/version-3.tar.gz");
    let unpacked = Command::new("tar")
        .args(["--no-same-owner", "-xzf", archive, "-C"])
        .arg(host.path(""))
        .status();
    assert!(unpacked.expect("tar runs").success());
    let data = host.path("data");
    std::fs::create_dir(&data).expect("a directory");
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
