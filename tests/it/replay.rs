//! Change timestamps and the log archive: point-in-time recovery from a backup and the log.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use fastrand::Rng;
use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::offline_tool::run;
use holdfast_tests::random::{self, Choices};
use holdfast_tests::tools::{EtcdVersion, etcd_program};
use prerequisites::require;
use prost::Message;
use proto::etcdserverpb::RangeRequest;
use proto::holdfastpb::past_client::PastClient;
use proto::holdfastpb::{PastEntry, PastLogRequest, PastLogResponse, PastMoment, PastRevisionRequest};
use serde_json::Value;
use tonic::Code;

fn unix_seconds() -> i64 {
    let since = UNIX_EPOCH.elapsed().expect("a clock after 1970");
    i64::try_from(since.as_secs()).expect("a few")
}

/// The committed log after an index, as separate messages, so that a test can split it anywhere.
async fn log_after(client: &Client, index: u64) -> Vec<PastLogResponse> {
    let mut past = PastClient::new(client.channel.clone()).max_decoding_message_size(usize::MAX);
    let applied = client.status().await.raft_applied_index;
    let request = PastLogRequest {
        after_index: index,
        ..Default::default()
    };
    let mut responses = past.log(request).await.expect("a log").into_inner();
    let mut chunks = Vec::new();
    let mut last = index;
    while last < applied {
        let response = responses.message().await.expect("no error").expect("the log goes on");
        for entry in &response.entries {
            assert_eq!(entry.index, last + 1);
            last = entry.index;
        }
        chunks.push(response);
    }
    chunks
}

/// Archives the log in several files, each holding some of the chunks.
fn store(dir: &Path, chunks: &[PastLogResponse], rng: &mut Rng) {
    std::fs::create_dir(dir).expect("a directory");
    let mut rest = chunks;
    for number in 0.. {
        if rest.is_empty() {
            return;
        }
        let (now, later) = rest.split_at(1 + rng.usize(..rest.len()));
        let content: Vec<u8> = now.iter().flat_map(Message::encode_length_delimited_to_vec).collect();
        std::fs::write(dir.join(format!("{number:03}")), content).expect("written");
        rest = later;
    }
}

async fn write_something(client: &Client, rng: &mut Rng) {
    let key = format!("k/{:02}", rng.u64(..40));
    match rng.u64(..5) {
        0 => {
            let deleted = client.delete(key, "").await;
            deleted.expect("a delete");
        }
        1 => {
            let granted = client.grant_lease(0, 1_000).await;
            client
                .put_with_lease(key, "leased", granted.expect("a lease").id)
                .await
                .expect("a put");
        }
        _ => {
            let value = vec![b'v'; rng.usize(..3_000)];
            client.put(key, value).await.expect("a put");
        }
    }
}

/// Replaying the log onto a backup up to any whole-second timestamp yields the revision and the history that the
/// members had at that time. etcd can start on the result.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn replay_restores_any_point_in_time() {
    require!(EtcdVersion::V3_7);
    let mut rng = random::generator(random::seed(20_261_222));
    let cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &[]).await;
    let clients = cluster.clients();
    let dir = MemberDir::new();
    let path = |name: &str| dir.sibling_path(name).display().to_string();
    let (backup, log, output) = (path("backup"), path("pieces"), path("output"));
    for _ in 0..50 {
        write_something(&clients[0], &mut rng).await;
    }
    let endpoint = cluster.members[0].endpoint();
    run(["snapshot", "save", &backup, "--endpoints", &endpoint]).success();
    let began = unix_seconds();
    while unix_seconds() < began + 5 {
        let client = rng.pick(&clients);
        write_something(&client, &mut rng).await;
        tokio::time::sleep(Duration::from_millis(rng.u64(..20))).await;
    }
    // Read the whole log from the member that did not take the backup.
    let chunks = log_after(&clients[1], 0).await;
    store(Path::new(&log), &chunks, &mut rng);
    let mut past = PastClient::new(clients[1].channel.clone());
    let mut revisions = BTreeMap::new();
    for second in began + 1..=began + 5 {
        let until = format!("@{second}");
        let arguments = ["--log", &log, "--until", &until, "--output", &output, "-w", "json"];
        let report = run([&["snapshot", "replay", &backup], &arguments[..]].concat()).success();
        let report: Value = serde_json::from_str(&report).expect("JSON");
        let revision = report["revision"].as_i64().expect("a number");
        let request = PastRevisionRequest { second };
        let known = past.revision(request).await.expect("known").into_inner();
        assert_eq!(revision, known.revision, "{report}");
        let expected = clients[0].hash_kv(revision).await.hash;
        let found = run(["hashkv", &output, "-w", "json"]).success();
        let found: Value = serde_json::from_str(&found).expect("JSON");
        assert_eq!(found["hash"], expected, "at {second}: {report}");
        revisions.insert(revision, second);
    }
    assert!(revisions.len() > 3, "each second had writes: {revisions:?}");

    // etcd starts on the output of the last replay.
    let (data, second) = (path("etcd"), began + 5);
    let etcdutl = std::process::Command::new(etcd_program(EtcdVersion::V3_7, "etcdutl"))
        .args(["snapshot", "restore", &output, "--data-dir", &data])
        .output()
        .expect("it runs");
    assert!(etcdutl.status.success(), "{etcdutl:?}");
    let (revision, _) = revisions.last_key_value().expect("some");
    let etcd = Product::Etcd(EtcdVersion::V3_7);
    let restored = PRODUCTION
        .start_on(etcd, MemberDir::with_data_at(data.into()), &[])
        .await;
    let then = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision: *revision,
        ..Default::default()
    };
    let then = clients[0].range(then).await.expect("not compacted").kvs;
    assert_eq!(restored.client().all_keys().await.kvs, then, "at {second}");
}

/// An impossible recovery is reported and leaves no file behind.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replay_rejects_log_gap_and_too_new_backup() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let client = member.client();
    let dir = member.dir();
    let path = |name: &str| dir.sibling_path(name).display().to_string();
    let (backup, log, output) = (path("backup"), path("pieces"), path("output"));
    let endpoint = member.endpoint();
    let began = unix_seconds();
    let save = ["snapshot", "save", &backup, "--endpoints", &endpoint];
    client.put("a", "1").await.expect("a put");
    run(save).success();
    let index = client.status().await.raft_applied_index;
    for value in ["2", "3", "4"] {
        client.put("a", value).await.expect("a put");
    }
    let chunks = log_after(&client, 0).await;
    let mut entries: Vec<PastEntry> = chunks.into_iter().flat_map(|chunk| chunk.entries).collect();
    let moment = |after_index| PastMoment {
        second: began,
        after_index,
        clock: 0,
    };
    let write = |entries: &[PastEntry]| {
        let chunk = PastLogResponse {
            entries: entries.to_vec(),
            moments: vec![moment(0)],
            ..Default::default()
        };
        std::fs::write(dir.sibling_path("pieces/1"), chunk.encode_length_delimited_to_vec()).expect("written");
    };
    std::fs::create_dir(&log).expect("a directory");
    let until = |until: &str| {
        let result = run([
            "snapshot", "replay", &backup, "--log", &log, "--until", until, "--output", &output,
        ]);
        assert_eq!(std::fs::exists(&output).expect("readable"), result.code == 0);
        let names = std::fs::read_dir(dir.sibling_path("")).expect("a directory");
        let left = names.filter(|entry| {
            let name = entry.as_ref().expect("an entry").file_name();
            name.to_string_lossy().starts_with("output.")
        });
        assert_eq!(left.count(), 0, "a temporary file is left");
        result
    };
    write(&entries);
    let error = until(&format!("@{began}")).failure(2);
    assert_contains(&error, "use an older one");
    tokio::time::sleep(Duration::from_secs(1)).await;
    let error = until("0s").failure(2);
    assert_contains(&error, "the log ends before that time");
    let report = until("latest").success();
    assert_contains(&report, "after 3 entries of the log, which ends at");
    std::fs::remove_file(&output).expect("removed");
    entries.retain(|entry| entry.index != index + 2);
    write(&entries);
    let error = until("0s").failure(3);
    assert_contains(&error, "the log has no entries between");
    let error = until("tomorrow").failure(2);
    assert_contains(&error, "expected a time such as");
}

/// A client gets an error if its copy of the log has diverged, or if it requests compacted entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_log_stream_is_refused_if_the_clients_last_entry_has_another_term() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let client = member.client();
    client.put("a", "1").await.expect("a put");
    let mut past = PastClient::new(client.channel.clone());
    let request = PastLogRequest {
        after_index: 3,
        after_term: 99,
        after_checksum: 0,
    };
    let mut responses = past.log(request).await.expect("begun").into_inner();
    let error = responses.message().await.expect_err("another term");
    assert_eq!(error.code(), Code::FailedPrecondition, "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn undo_reverts_keys_to_a_point_in_time() {
    require!(EtcdVersion::V3_7);
    let member = PRODUCTION.start(Product::Holdfast).await;
    let client = member.client();
    let endpoint = member.endpoint();
    let tool = |arguments: &[&str]| run([arguments, &["--endpoints", &endpoint]].concat());
    client.put("/a/changed", "old").await.expect("a put");
    client.put("/a/deleted", "x").await.expect("a put");
    client.put("/b", "x").await.expect("a put");
    let mut last = String::new();
    let newest = |key: &str| {
        let report = tool(&["history", key, "-w", "json"]).success();
        let report: Value = serde_json::from_str(&report).expect("JSON");
        let time = report["changes"][0]["time"].as_str().expect("a time");
        time.to_owned()
    };
    let first = newest("/b");
    while last <= first {
        tokio::time::sleep(Duration::from_millis(100)).await;
        client.put("/tick", "").await.expect("a put");
        last = newest("/tick");
    }
    client.put("/a/changed", "new").await.expect("a put");
    client.delete("/a/deleted", "").await.expect("gone");
    client.put("/a/new", "x").await.expect("a put");

    let report = tool(&["diff", "/a/", "--since", &last]).success();
    for line in [
        "changed  /a/changed  new  20",
        "deleted  /a/deleted  20",
        "created  /a/new  x  20",
        "3 keys differ",
    ] {
        assert!(report.contains(line), "{line}: {report}");
    }
    assert!(!report.contains("/b"), "{report}");
    tool(&["undo", "/a/", "--prefix", "--to", &last, "--yes"]).success();
    assert_eq!(client.value_of("/a/changed").await, Some("old".into()));
    assert_eq!(client.value_of("/a/deleted").await, Some("x".into()));
    assert_eq!(client.value_of("/a/new").await, None);
    // No keys existed before the cluster was created.
    let report = tool(&["undo", "/b", "--to", "3 days ago"]).success();
    assert_contains(&report, "\ndelete   /b  (written 20");
    tool(&["undo", "/a/"]).failure(2);
    let etcd = PRODUCTION.start(Product::Etcd(EtcdVersion::V3_7)).await;
    let error = run(["diff", "--since", "1m", "--endpoints", &etcd.endpoint()]).failure(1);
    assert_contains(&error, "etcd, which stores no times");
}
