//! The index checkpoint shortens a start, and never changes what a member serves.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::{SMALL_LOG, retry};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::{offline_tool, requests};
use prerequisites::available;
use proto::etcdserverpb::{LeaseTimeToLiveRequest, PutRequest, RangeRequest};
use proto::mvccpb::KeyValue;
use tonic::Status;

const LOADED: &str = "loaded the index checkpoint";
const DISCARDED: &str = "discarded the index checkpoint";
const LEASE: i64 = 7;

/// Everything that depends on the index: the pairs, the keys of the lease, and the hash of the history.
#[derive(Debug, PartialEq)]
struct Content {
    pairs: Vec<KeyValue>,
    attached: Vec<bytes::Bytes>,
    hash: u32,
}

async fn content(member: &Member) -> Content {
    let client = member.client();
    let all = RangeRequest {
        keys_only: true,
        ..requests::range("\0", "\0")
    };
    let mut pairs = retry(async || client.range(all.clone()).await).await.kvs;
    // etcd 3.7 omits the lease when it returns only keys.
    for pair in &mut pairs {
        pair.lease = 0;
    }
    let request = LeaseTimeToLiveRequest { id: LEASE, keys: true };
    let lease = retry(async || client.lease.clone().lease_time_to_live(request).await).await;
    let mut attached = lease.into_inner().keys;
    attached.sort();
    Content {
        pairs,
        attached,
        hash: client.hash_kv(0).await.hash,
    }
}

/// Makes the database just large enough for a checkpoint.
async fn fill(client: &Client) {
    client.grant_lease(LEASE, 3600).await.expect("a lease");
    for key in ["leased/a", "leased/b"] {
        client.put_with_lease(key, "v", LEASE).await.expect("a put");
    }
    for number in 0..66 {
        retry(async || client.put(format!("large/{number}"), vec![b'v'; 1 << 20]).await).await;
    }
}

/// Changes of every kind, which a start must read from their records.
async fn change(client: &Client, round: usize) -> i64 {
    client.delete(format!("large/{round}"), "").await.expect("a delete");
    client.put("leased/a", "detached").await.expect("a put");
    let put = client.put_with_lease(format!("leased/{round}"), "v", LEASE).await;
    put.expect("a put").header.expect("a header").revision
}

fn file(member: &Member) -> PathBuf {
    member.dir().data().join("member/index-checkpoint")
}

/// Waits for a checkpoint other than `previous`, and returns it.
async fn next_checkpoint(member: &Member, previous: &[u8]) -> Vec<u8> {
    let read = async || {
        fs::read(file(member))
            .ok()
            .filter(|it| it != previous)
            .ok_or(Status::unknown("no checkpoint"))
    };
    retry(read).await
}

/// Starts a member that has ended, and checks the line that it logs about the checkpoint.
async fn start(member: &mut Member, expected: &str) {
    let from = member.log().len();
    member.launch();
    member.wait_until_ready().await;
    assert_contains(&member.wait_for_log_line("the index checkpoint", from).await, expected);
}

async fn filled_member() -> (Member, Vec<u8>) {
    let member = PRODUCTION
        .single_member("the tests exchange and damage one member's files")
        .start(Product::Holdfast)
        .await;
    fill(&member.client()).await;
    let checkpoint = next_checkpoint(&member, &[]).await;
    (member, checkpoint)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn damaged_truncated_swapped_or_missing_checkpoint_changes_nothing() {
    let (mut member, first) = filled_member().await;
    let mut changed = first.clone();
    changed[first.len() / 2] ^= 1;
    let cases: [(Option<&[u8]>, &str); 5] = [
        (Some(&changed), "it is damaged"),
        // A valid checkpoint, of another state.
        (Some(&first), "belongs to another database"),
        (Some(&first[..first.len() / 2]), "truncated"),
        (Some(&[]), "truncated"),
        (None, "missing"),
    ];
    for (round, (replacement, reason)) in cases.into_iter().enumerate() {
        change(&member.client(), 0).await;
        member.client().put("round", round.to_string()).await.expect("a put");
        let expected = content(&member).await;
        member.terminate_async().await;
        match replacement {
            Some(bytes) => fs::write(file(&member), bytes).unwrap(),
            None => fs::remove_file(file(&member)).unwrap(),
        }
        start(&mut member, reason).await;
        assert_eq!(content(&member).await, expected, "{reason}");
        next_checkpoint(&member, &[]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoint_is_used_after_a_crash_a_compaction_and_an_interrupted_rename() {
    let (mut member, first) = filled_member().await;
    let revision = change(&member.client(), 0).await;
    let expected = content(&member).await;
    member.kill_process();
    start(&mut member, LOADED).await;
    assert_eq!(content(&member).await, expected);

    // The compaction removes a tombstone that the first checkpoint lacks.
    member.client().compact(revision).await.expect("compacted");
    next_checkpoint(&member, &first).await;
    change(&member.client(), 1).await;
    let expected = content(&member).await;
    member.kill_process();
    fs::rename(file(&member), file(&member).with_extension("new")).unwrap();
    fs::write(file(&member), first).unwrap();
    start(&mut member, LOADED).await;
    assert_eq!(content(&member).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn checkpoint_is_rebuilt_after_etcd_or_a_tool_has_written_the_database() {
    let (mut member, _) = filled_member().await;
    let expected = content(&member).await;
    member.terminate_async().await;
    let data = member.dir().data();
    offline_tool::run(["defrag", "--data-dir", data.to_str().unwrap()]).success();
    start(&mut member, DISCARDED).await;
    assert_eq!(content(&member).await, expected);

    for etcd in available([Product::Etcd(EtcdVersion::V3_7)]) {
        // A clean stop writes the checkpoint if it is not written yet.
        member.terminate_async().await;
        member.set_product(etcd);
        member.launch();
        member.wait_until_ready().await;
        let revision = change(&member.client(), 0).await;
        member.client().compact(revision).await.expect("compacted");
        let expected = content(&member).await;
        member.terminate_async().await;
        member.set_product(Product::Holdfast);
        start(&mut member, "another program").await;
        assert_eq!(content(&member).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn member_that_finds_damage_after_a_fast_start_refuses_the_next_start() {
    let (mut member, _) = filled_member().await;
    member.terminate_async().await;
    let path = member.dir().database();
    let bytes = fs::read(&path).unwrap();
    let key = b"\x0a\x08large/30";
    let record = bytes.windows(key.len()).enumerate().filter(|(_, it)| it == key);
    let database = File::options().write(true).open(&path).unwrap();
    for (offset, _) in record {
        database.write_all_at(&[0], offset as u64).unwrap();
    }
    start(&mut member, LOADED).await;
    let read = member.client().range(requests::get("large/30")).await;
    assert!(read.is_err());

    // A read only fails, but a write cannot skip the record.
    let update = PutRequest {
        key: "large/30".into(),
        prev_kv: true,
        ..PutRequest::default()
    };
    assert!(member.client().kv.put(update).await.is_err());
    assert_eq!(member.wait_for_exit(30).code(), Some(3));
    member.launch();
    assert_eq!(
        member.wait_until_ready_or_exit().await.and_then(|it| it.code()),
        Some(3)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn follower_replaces_its_checkpoint_after_a_snapshot_from_the_leader() {
    let mut cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &SMALL_LOG).await;
    cluster.make_leader(0).await;
    let client = cluster.members[0].client();
    fill(&client).await;
    let follower = &mut cluster.members[2];
    let first = next_checkpoint(follower, &[]).await;
    follower.kill_process();
    change(&client, 0).await;
    let from = follower.log().len();
    for number in 0..120 {
        retry(async || client.put("small", number.to_string()).await).await;
    }
    // After a restart, the others have only the entries after their last raft snapshot.
    for member in &mut cluster.members[..2] {
        member.terminate_async().await;
        member.launch();
        member.wait_until_ready().await;
    }
    let follower = &mut cluster.members[2];
    start(follower, LOADED).await;
    follower.wait_for_log_line("applied snapshot", from).await;
    next_checkpoint(follower, &first).await;
    follower.kill_process();
    start(follower, LOADED).await;
    assert_eq!(content(&cluster.members[2]).await, content(&cluster.members[0]).await);
}
