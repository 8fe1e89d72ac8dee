//! The offline tools: backups, checks, defragmentation and hashes. etcd and its tools must read their output, and vice
//! versa.

mod check;
mod command_line;
mod defrag;
mod file_kinds;
mod hashkv;
mod inspect;
mod ownership;
mod settings;
mod snapshot_export;
mod snapshot_restore;
mod snapshot_save;
mod snapshot_status;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use holdfast_tests::client::Client;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::offline_tool::{CommandOutput, run};
use holdfast_tests::ports::free_port;
use holdfast_tests::random::{self, Choices};
use holdfast_tests::requests;
use holdfast_tests::tools::EtcdVersion;
use proto::etcdserverpb::{CompactionRequest, PutRequest};

use crate::reload::wait_until;

const FIXTURE: Fixture = PRODUCTION.single_member("the tools work on one member's files");

/// Saves a backup next to the member's data directory.
async fn save(member: &Member) -> String {
    member.lower_for_reference_etcd().await;
    wait_for_storage_version(member).await;

    let target = member.dir().sibling_path(&format!("backup-{}", free_port()));
    let target = path_str(&target).to_owned();
    let command = ["snapshot", "save", &target, "--endpoints"].map(ToOwned::to_owned);
    let command = [&command[..], &[member.endpoint()]].concat();
    // Does not block the runtime, on which writers may run.
    let saved = tokio::task::spawn_blocking(|| run(command)).await;
    let output = saved.expect("no panic").success();
    assert!(output.starts_with(&format!("Snapshot saved at {target}\n")), "{output}");
    assert_eq!(mode(Path::new(&target)), 0o600);
    target
}

/// A new member of etcd can serve for several seconds before it writes its storage version. Until then, its database
/// looks like one of 3.5.
async fn wait_for_storage_version(member: &Member) {
    if let Product::Etcd(release) = member.product()
        && release >= EtcdVersion::V3_6
    {
        let client = member.client();
        wait_until(async || !matches!(client.status().await.storage_version.as_str(), "" | "3.5.0")).await;
    }
}

/// Runs `snapshot status`, and counts the keys as the reference release does.
fn status_like_etcdutl(arguments: &[&str]) -> String {
    let flag = (EtcdVersion::reference() >= EtcdVersion::V3_7).then_some(&"--current-keys");
    run(arguments.iter().chain(flag)).success()
}

fn restore(backup: &str, flags: &[&str]) -> MemberDir {
    let dir = MemberDir::new();
    let output = try_restore(backup, &dir.data(), flags).success();
    assert!(output.starts_with("restored "), "{output}");
    dir
}

fn try_restore(backup: &str, data: &Path, flags: &[&str]) -> CommandOutput {
    let arguments = ["snapshot", "restore", backup, "--data-dir", path_str(data)];
    run(arguments.iter().chain(flags))
}

/// Puts, deletes, leases and a compaction, over a few keys.
async fn write(client: &Client, seed: u64) {
    let mut rng = random::generator(seed);
    let mut kv = client.kv.clone();
    let lease = client.grant_lease(0, 5_000).await.expect("a lease").id;
    for number in 0..240 {
        let key = format!("key/{:02}", rng.u64(..40));
        if rng.one_in(8) {
            let delete = requests::delete(key, "");
            kv.delete_range(delete).await.expect("a delete");
        } else {
            let put = PutRequest {
                key: key.into(),
                value: vec![b'v'; rng.usize(..1_500)].into(),
                lease: if rng.one_in(3) { lease } else { 0 },
                ..Default::default()
            };
            kv.put(put).await.expect("a put");
        }
        if number == 120 {
            let revision = client.all_keys().await.header.expect("a header").revision;
            let compaction = CompactionRequest {
                revision: revision - 20,
                physical: true,
            };
            kv.compact(compaction).await.expect("a compaction");
        }
    }
}

fn size(path: &Path) -> u64 {
    fs::metadata(path).expect("it is there").len()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("it is there").mode() & 0o777
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("temporary paths are text")
}
