//! Keys of etcd's v2 API are dropped only with consent, and never cost the quorum.

use std::sync::Arc;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::{http, offline_tool};
use prerequisites::require;
use proto::etcdserverpb::MemberPromoteRequest;
use storage::disk::real::RealDisk;
use storage::wal;

use crate::reload::wait_until;

const FIXTURE: Fixture = PRODUCTION.plaintext("the v2 API has users of its own");
const ETCD: Product = Product::Etcd(EtcdVersion::V3_4);
const CONSENT: &str = "--v2-deprecation=write-only-drop-data";

fn v2(member: &Member, method: &str, key: &str) {
    let response = http::request(method, &member.endpoint(), &format!("/v2/keys{key}"));
    assert!(response.status < 300, "{method} {key}: {}", response.body);
}

fn assert_refuses(member: &mut Member) {
    assert_eq!(member.wait_for_exit(60).code(), Some(3), "{}", member.log());
    let log = member.log();
    let last = log.lines().last().expect("a line");
    assert_contains(last, "/shop/config");
    assert_contains(last, CONSENT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn start_refuses_v2_keys_in_the_log_or_the_snapshot() {
    require!(EtcdVersion::V3_4);
    for snapshots in ["--snapshot-count=1000", "--snapshot-count=2"] {
        let fixture = FIXTURE.single_member("each member checks its own directory");
        let mut member = fixture.start_with(ETCD, &["--enable-v2", snapshots]).await;
        v2(&member, "PUT", "/shop/config?value=precious");
        v2(&member, "PUT", "/old/key?value=deleted");
        v2(&member, "DELETE", "/old?recursive=true");
        for _ in 0..5 {
            retry(async || member.client().put("v3", "kept").await).await;
        }
        let data_dir = format!("--data-dir={}", member.dir().data().display());
        assert_eq!(
            offline_tool::run(["check", "--v2-keys", &data_dir]).success().trim(),
            r#""/shop/config""#
        );

        member.terminate_async().await;
        let before = member.dir().contents();
        member.set_product(Product::Holdfast);
        member.launch();
        assert_refuses(&mut member);
        assert!(member.dir().contents() == before, "the directory has changed");

        member.add_flags(&[CONSENT]);
        member.restart().await;
        assert_eq!(member.client().value_of("v3").await, Some("kept".into()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn join_refuses_v2_keys_at_each_attempt() {
    require!(EtcdVersion::V3_4);
    let mut cluster = FIXTURE
        .with_size(1, "one member has the keys")
        .cluster(&[ETCD], &["--enable-v2"])
        .await;
    v2(&cluster.members[0], "PUT", "/shop/config?value=precious");

    let (mut learner, id) = cluster.join_as_learner(Product::Holdfast).await;
    assert_refuses(&mut learner);
    learner.launch();
    assert_refuses(&mut learner);
    v2(&cluster.members[0], "GET", "/shop/config");

    learner.add_flags(&[CONSENT]);
    learner.launch();
    cluster.promote(id).await;
    learner.wait_until_ready().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn refused_member_keeps_the_quorum_and_joins_once_the_keys_are_deleted() {
    require!(EtcdVersion::V3_4);
    let mut cluster = FIXTURE
        .with_size(1, "the second voter is needed for the quorum")
        .cluster(&[ETCD], &["--enable-v2"])
        .await;
    v2(&cluster.members[0], "PUT", "/shop/config?value=precious");
    let (mut joining, id) = cluster.join_as_learner(Product::Holdfast).await;
    assert_refuses(&mut joining);

    // The learner may have stopped before its last acknowledgement reached the leader, which then promotes it only after
    // another start.
    let mut members = cluster.members[0].client().cluster;
    retry(async || {
        joining.launch();
        assert_refuses(&mut joining);
        members.member_promote(MemberPromoteRequest { id }).await
    })
    .await;
    joining.launch();
    joining.wait_for_log_line("keeps the quorum", 0).await;
    retry(async || cluster.members[0].client().put("v3", "written").await).await;

    v2(&cluster.members[0], "DELETE", "/shop/config");
    joining.wait_until_ready().await;
    assert!(!joining.dir().data().join("member/v2-at-join").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn consent_on_one_member_holds_for_a_start_and_a_join_of_others() {
    require!(EtcdVersion::V3_4);
    let mut cluster = FIXTURE.cluster(&[ETCD; 3], &["--enable-v2"]).await;
    v2(&cluster.members[0], "PUT", "/shop/config?value=precious");
    cluster.wait_until_ready().await;

    for (member, flags) in cluster.members[1..].iter_mut().zip([&[CONSENT][..], &[]]) {
        member.terminate_async().await;
        member.set_product(Product::Holdfast);
        member.add_flags(flags);
        member.restart().await;
        assert_contains(&member.log(), "dropping the keys of the v2 API");
    }
    cluster.make_leader(0).await;
    cluster.join(Product::Holdfast).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn recorded_consent_does_not_cover_later_keys() {
    require!(EtcdVersion::V3_4);
    let mut cluster = FIXTURE.cluster(&[ETCD; 3], &["--enable-v2"]).await;
    let [first, second, _] = &mut cluster.members[..] else {
        panic!("three members");
    };
    first.terminate_async().await;
    std::fs::write(first.dir().data().join("member/v2-consent"), "\"/old\"\n").expect("written");
    first.set_product(Product::Holdfast);
    first.restart().await;
    retry(async || second.client().put("v3", "written").await).await;
    v2(second, "PUT", "/shop/config?value=precious");
    first.wait_for_log_line("skipping keys of the v2 API", 0).await;
    wait_until(async || !first.dir().data().join("member/v2-consent").exists()).await;

    second.terminate_async().await;
    second.set_product(Product::Holdfast);
    second.launch();
    assert_refuses(second);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn directory_that_an_earlier_release_has_served_opens_and_gets_members() {
    require!(EtcdVersion::V3_4);
    let mut cluster = FIXTURE
        .with_size(1, "no etcd is left after one switch")
        .cluster(&[ETCD], &["--enable-v2"])
        .await;
    let member = &mut cluster.members[0];
    v2(member, "PUT", "/shop/config?value=obsolete");
    let status = member.client().status().await;
    member.terminate_async().await;

    // The only trace of such a release is a change time: here in format 2, with the second, the index and the revision.
    let record = [1_800_000_000, status.raft_applied_index, 1].map(u64::to_le_bytes);
    std::fs::write(member.dir().data().join("member/moments"), record.concat()).expect("written");
    member.set_product(Product::Holdfast);
    member.restart().await;
    cluster.join(Product::Holdfast).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn directory_that_an_earlier_release_has_only_read_opens() {
    require!(EtcdVersion::V3_4);
    let fixture = FIXTURE.single_member("only such a member's log shows who ran last");
    let mut member = fixture.start_with(ETCD, &["--enable-v2"]).await;
    v2(&member, "PUT", "/shop/config?value=obsolete");
    retry(async || member.client().put("v3", "kept").await).await;
    member.terminate_async().await;

    // The only trace of that release is the entry with which it began its term.
    let dir = member.dir().data().join("member/wal");
    let locked = wal::Log::read(Arc::new(RealDisk), &dir, wal::SnapshotPoint::default()).expect("a log");
    let (mut log, recovered) = locked.open(wal::Options::default()).expect("a writable log");
    let mut state = recovered.hard_state;
    (state.term.0, state.commit.0) = (state.term.0 + 1, log.last_index().0 + 1);
    let first_of_term = wal::Entry {
        index: state.commit,
        term: state.term,
        kind: wal::EntryKind::Normal,
        data: Vec::new().into(),
    };
    log.append(&[first_of_term], Some(&state)).expect("appended");
    log.sync().expect("synced");
    drop(log);

    member.set_product(Product::Holdfast);
    member.restart().await;
    assert_contains(&member.log(), "an earlier release has dropped these keys");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn keys_from_after_the_way_back_need_consent() {
    require!(EtcdVersion::V3_4);
    let mut cluster = FIXTURE.cluster(&[ETCD; 3], &["--enable-v2"]).await;
    let member = &mut cluster.members[0];
    for product in [Product::Holdfast, ETCD] {
        member.terminate_async().await;
        member.set_product(product);
        member.restart().await;
        retry(async || member.client().put("v3", "written").await).await;
    }
    v2(member, "PUT", "/shop/config?value=precious");

    member.terminate_async().await;
    member.set_product(Product::Holdfast);
    member.launch();
    assert_refuses(member);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn v2_write_in_a_mixed_cluster_keeps_the_quorum_also_after_a_crash() {
    require!(EtcdVersion::V3_4);
    let mut cluster = FIXTURE.cluster(&[ETCD; 3], &["--enable-v2"]).await;
    for member in &mut cluster.members[1..] {
        member.terminate_async().await;
        member.set_product(Product::Holdfast);
        member.restart().await;
    }
    cluster.make_leader(0).await;
    v2(&cluster.members[0], "PUT", "/shop/config?value=precious");

    for member in &mut cluster.members[1..] {
        member.wait_for_log_line("skipping keys of the v2 API", 0).await;
        member.kill_process();
        member.restart().await;
        retry(async || member.client().put("v3", "written").await).await;
    }
    v2(&cluster.members[0], "GET", "/shop/config");
}
