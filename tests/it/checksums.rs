//! A single member finds the records that its disk has changed, and serves all others.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::cluster::retry;
use holdfast_tests::damage::{Bit, flip};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::{offline_tool, requests};
use proto::etcdserverpb::{AuthRoleAddRequest, HashRequest};
use proto::holdfastpb::ScrubRequest;
use tonic::{Code, Status};

use crate::quota_guard::conditions;
use crate::scrub::filled;

async fn single_member() -> Member {
    filled(1, &[]).await.members.remove(0)
}

fn check(member: &Member) -> offline_tool::CommandOutput {
    offline_tool::run(["check".into(), "--data-dir".into(), member.dir().data()])
}

async fn is_refused(member: &Member, key: &str) -> bool {
    match member.client().range(requests::get(key.to_owned())).await {
        Ok(_) => false,
        Err(status) if status.code() == Code::DataLoss => true,
        Err(status) => panic!("{key}: {status}"),
    }
}

async fn scrub_until(member: &Member, has_damage: bool) {
    let mut client = member.client();
    client.conditions.scrub(ScrubRequest {}).await.expect("started");
    retry(async || {
        let damage = conditions(&client).await.damage;
        (damage.is_empty() != has_damage)
            .then_some(())
            .ok_or_else(|| Status::unknown(damage))
    })
    .await;
}

/// The values take several steps of the scrub.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn one_changed_byte_in_each_of_200_random_values_is_found() {
    const KEYS: usize = 600;
    const FILLER_BYTES: usize = 16_000;
    let mut random = fastrand::Rng::with_seed(7);
    let mut member = single_member().await;
    let mut client = member.client();
    for number in 0..KEYS {
        let value = format!("<{number:03}>{}", "x".repeat(FILLER_BYTES));
        client.put(format!("large-{number:03}"), value).await.expect("written");
    }
    client.maintenance.hash(HashRequest {}).await.expect("committed");

    // A free page may have an old copy of a value, which gets a change too.
    let changed = BTreeSet::from_iter(random.choose_multiple(0..KEYS, 200));
    let path = member.dir().database();
    let (bytes, file) = (
        fs::read(&path).unwrap(),
        File::options().write(true).open(&path).unwrap(),
    );
    for at in (0..bytes.len() - 5).filter(|at| bytes[*at] == b'<' && bytes[at + 4] == b'>') {
        let number = String::from_utf8_lossy(&bytes[at + 1..at + 4]).parse();
        let is_whole = bytes[at + 5..].starts_with(&[b'x'; FILLER_BYTES]);
        if is_whole && number.is_ok_and(|number| changed.contains(&number)) {
            let offset = at + random.usize(..5 + FILLER_BYTES);
            file.write_all_at(&[bytes[offset] ^ random.u8(1..)], offset as u64)
                .unwrap();
        }
    }

    let refused = async |member: &Member| {
        let mut refused = BTreeSet::new();
        for number in 0..KEYS {
            if is_refused(member, &format!("large-{number:03}")).await {
                refused.insert(number);
            }
        }
        refused
    };
    scrub_until(&member, true).await;
    let last = format!("large-{:03}", changed.last().unwrap());
    member.wait_for_log_line(&last, 0).await;
    assert_eq!(refused(&member).await, changed);

    member.terminate_async().await;
    assert_contains(&check(&member).failure(3), "has changed on disk, and 199 more");
    member.restart().await;
    assert_eq!(refused(&member).await, changed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_value_is_reported_until_it_is_replaced_and_compacted() {
    let mut member = single_member().await;
    member.terminate_async().await;
    flip(&member.dir().database(), "value-042", Bit::InText);
    assert_contains(&check(&member).failure(3), "key \"key-042\"");

    member.restart().await;
    assert!(is_refused(&member, "key-042").await && !is_refused(&member, "key-043").await);
    scrub_until(&member, true).await;

    let client = member.client();
    let put = client.put("key-042", "again").await.expect("written");
    assert_eq!(client.value_of("key-042").await.expect("a value"), "again");
    let revision = put.header.expect("a header").revision;
    client.compact(revision).await.expect("compacted");
    scrub_until(&member, false).await;
    member.terminate_async().await;
    check(&member).success();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_refuses_a_value_that_has_changed_since_the_last_scrub_and_starts_another() {
    let member = single_member().await;
    member
        .client()
        .conditions
        .scrub(ScrubRequest {})
        .await
        .expect("started");
    member.wait_for_log_line("finished a scrub", 0).await;
    flip(&member.dir().database(), "value-042", Bit::InText);
    assert!(is_refused(&member, "key-042").await && !is_refused(&member, "key-043").await);
    assert_contains(
        &member.wait_for_log_line("differs from its checksum", 0).await,
        "key-042",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn large_database_refuses_a_changed_key_with_and_without_its_checkpoint() {
    let mut member = single_member().await;
    for number in 0..70 {
        let filler = member
            .client()
            .put(format!("filler-{number}"), "x".repeat(1 << 20))
            .await;
        filler.expect("written");
    }
    let checkpoint = member.dir().data().join("member/index-checkpoint");
    retry(async || fs::metadata(&checkpoint).map_err(Status::from)).await;
    member.terminate_async().await;
    flip(&member.dir().database(), "key-042", Bit::InText);
    member.restart().await;
    assert!(is_refused(&member, "key-042").await && !is_refused(&member, "key-043").await);

    member.terminate_async().await;
    fs::remove_file(checkpoint).expect("removed");
    member.launch();
    assert_eq!(member.wait_for_exit(30).code(), Some(3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_role_is_reported_and_fails_the_check_and_the_start() {
    let mut member = single_member().await;
    let mut client = member.client();
    let role = AuthRoleAddRequest {
        name: "the-reader".to_owned(),
    };
    client.auth.role_add(role).await.expect("added");
    client.maintenance.hash(HashRequest {}).await.expect("committed");
    flip(&member.dir().database(), "reader", Bit::InText);
    scrub_until(&member, true).await;

    // Later commits do not cover the change up.
    client.put("later", "").await.expect("written");
    member.terminate_async().await;
    let (data, export) = (member.dir().data(), member.dir().data().with_extension("db"));
    let exported = offline_tool::run([
        "snapshot".into(),
        "export".into(),
        "--data-dir".into(),
        data.clone(),
        "--output".into(),
        export.clone(),
    ]);
    assert_contains(&exported.success(), "has changed on disk");
    let restored = offline_tool::run([
        "snapshot".into(),
        "restore".into(),
        export,
        "--data-dir".into(),
        data.with_extension("restored"),
    ]);
    assert_contains(&restored.failure(3), "--skip-hash-check");
    assert_contains(
        &check(&member).failure(3),
        "a user, a role or a lease has changed on disk",
    );
    member.launch();
    assert_eq!(member.wait_for_exit(30).code(), Some(3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn database_without_its_bucket_of_keys_is_damaged_and_not_empty() {
    let mut member = single_member().await;
    member.terminate_async().await;

    // The bucket's name comes first in its entry. The keys go on with a hyphen.
    let path = member.dir().database();
    let mut bytes = fs::read(&path).expect("readable");
    for at in 0..bytes.len() - 4 {
        if bytes[at..].starts_with(b"key") && !b"-C".contains(&bytes[at + 3]) {
            bytes[at + 2] = b'x';
        }
    }
    fs::write(&path, bytes).expect("written");

    assert_contains(&check(&member).failure(3), "bucket key is missing");
    member.launch();
    assert_eq!(member.wait_for_exit(30).code(), Some(3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_key_fails_the_start_unless_the_scrub_is_off() {
    let mut member = single_member().await;
    member.terminate_async().await;
    flip(&member.dir().database(), "key-042", Bit::InText);
    member.launch();
    assert_eq!(member.wait_for_exit(30).code(), Some(3));
    assert_contains(&member.log(), "--scrub-interval=0");

    member.add_flags(&["--scrub-interval=0"]);
    member.restart().await;
    assert!(!is_refused(&member, "jey-042").await && !is_refused(&member, "key-043").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn checksums_survive_etcd_and_then_cover_its_records() {
    prerequisites::require!(EtcdVersion::reference());
    let mut member = single_member().await;
    member.lower_for_reference_etcd().await;
    member.terminate_async().await;
    member.set_product(Product::reference());
    member.restart().await;

    let client = member.client();
    client.delete("key-010", "key-030").await.expect("deleted");
    let put = client.put("key-050", "written by etcd").await.expect("written");
    let revision = put.header.expect("a header").revision;
    client.compact(revision).await.expect("compacted");
    client.defragment().await.expect("defragmented");
    member.terminate_async().await;
    assert_contains(&check(&member).success(), "checksums  79 of the records have one");

    member.set_product(Product::Holdfast);
    member.restart().await;
    member.terminate_async().await;
    assert_contains(&check(&member).success(), "checksums  80 of the records have one");

    for text in ["value-042", "written by etcd"] {
        flip(&member.dir().database(), text, Bit::InText);
    }
    member.restart().await;
    assert!(is_refused(&member, "key-042").await && is_refused(&member, "key-050").await);
}
