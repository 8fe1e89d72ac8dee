//! Membership and maintenance calls on a cluster with one voting member, checked on the server under test and on real
//! etcd.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_tests::assertions::assert_error;
use holdfast_tests::client::Client;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::Product;
use holdfast_tests::test_both_products;
use proto::etcdserverpb::downgrade_request::DowngradeAction;
use proto::etcdserverpb::{
    DowngradeRequest, HashRequest, Member as MemberMessage, MemberAddRequest, MemberListRequest, MemberPromoteRequest,
    MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest,
};
use tonic::{Code, Status};

const FIXTURE: Fixture = PRODUCTION.single_member("a single voter is the subject");

const MEMBER_NOT_FOUND: &str = "etcdserver: member not found";
const PEER_URL_EXISTS: &str = "etcdserver: Peer URLs already exists";
const NOT_ENOUGH_STARTED: &str = "etcdserver: re-configuration failed due to not enough started members";

async fn list(client: &Client, linearizable: bool) -> Vec<MemberMessage> {
    let request = MemberListRequest { linearizable };
    let response = client
        .cluster
        .clone()
        .member_list(request)
        .await
        .expect("a list")
        .into_inner();
    assert_eq!(response.header.expect("a header").revision, 0);
    response.members
}

/// Runs a membership change and waits until the server can accept the next change. etcd responds slightly before it is
/// ready, and silently drops a change that arrives too early, so the caller hangs. A linearizable read completes only
/// once etcd is ready.
async fn run_and_settle<T>(client: &Client, change: impl Future<Output = T>) -> T {
    let response = change.await;
    list(client, true).await;
    response
}

async fn add(client: &Client, urls: &[&str], is_learner: bool) -> Result<MemberMessage, Status> {
    run_and_settle(client, add_without_settling(client, urls, is_learner)).await
}

async fn remove(client: &Client, id: u64) -> Result<Vec<MemberMessage>, Status> {
    run_and_settle(client, remove_without_settling(client, id)).await
}

async fn add_without_settling(client: &Client, urls: &[&str], is_learner: bool) -> Result<MemberMessage, Status> {
    let request = MemberAddRequest {
        peer_urls: urls.iter().map(ToString::to_string).collect(),
        is_learner,
    };
    let response = client.cluster.clone().member_add(request).await?.into_inner();
    let added = response.member.expect("a member");
    assert!(response.members.contains(&added));
    Ok(added)
}

async fn remove_without_settling(client: &Client, id: u64) -> Result<Vec<MemberMessage>, Status> {
    let request = MemberRemoveRequest { id };
    let response = client.cluster.clone().member_remove(request).await?;
    Ok(response.into_inner().members)
}

async fn update(client: &Client, id: u64, url: &str) -> Result<Vec<MemberMessage>, Status> {
    let request = MemberUpdateRequest {
        id,
        peer_urls: vec![url.to_owned()],
    };
    let mut cluster = client.cluster.clone();
    let response = run_and_settle(client, cluster.member_update(request)).await?;
    Ok(response.into_inner().members)
}

async fn promote(client: &Client, id: u64) -> Result<(), Status> {
    let request = MemberPromoteRequest { id };
    let mut cluster = client.cluster.clone();
    run_and_settle(client, cluster.member_promote(request)).await?;
    Ok(())
}

/// A client may request the next change as soon as the previous one is acknowledged, even under CPU contention, when
/// threads are preempted at arbitrary points.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn back_to_back_membership_changes_succeed() {
    let member = FIXTURE.start(Product::subject()).await;
    let client = member.client();
    let is_over = Arc::new(AtomicBool::new(false));
    for _ in 0..6 {
        let is_over = is_over.clone();
        std::thread::spawn(move || while !is_over.load(Ordering::Relaxed) {});
    }
    let changing = async {
        for port in 1..=200 {
            let url = format!("http://127.0.0.1:{port}");
            let learner = add_without_settling(&client, &[&url], true).await?;
            remove_without_settling(&client, learner.id).await?;
        }
        Ok::<(), Status>(())
    };
    let changed = changing.await;
    is_over.store(true, Ordering::Relaxed);
    changed.expect("each change");
}

/// [CL-1], [CL-2], [CL-4], [CL-5], [CL-6], [CL-7], [CL-8], [CL-9], [KV-49], [ERR-3]
async fn membership_api_matches_etcd_with_one_voter(product: Product) {
    let member = FIXTURE.start(product).await;
    let client = member.client();
    let alone = list(&client, true).await;
    assert_eq!(alone, list(&client, false).await, "{product:?}");
    let own = alone[0].clone();
    assert_eq!((alone.len(), own.is_learner), (1, false), "{product:?}");
    assert_eq!(own.name, "one", "{product:?}");

    let bad = "etcdserver: given member URLs are invalid";
    for urls in [
        &[][..],
        &["127.0.0.1:1"],
        &["ftp://a:1"],
        &["http://a"],
        &["http://a:1/b"],
    ] {
        assert_error(add(&client, urls, false).await, Code::InvalidArgument, bad);
    }
    let taken = [own.peer_urls[0].as_str()];
    let refused = add(&client, &taken, true).await;
    assert_error(refused, Code::FailedPrecondition, PEER_URL_EXISTS);

    assert_error(remove(&client, own.id).await, Code::Unknown, NOT_ENOUGH_STARTED);
    // No member has these ids, and the last two are invalid.
    for id in [77, 0, u64::MAX] {
        let changes = [
            remove(&client, id).await.map(drop),
            update(&client, id, "http://a:1").await.map(drop),
            promote(&client, id).await.map(drop),
        ];
        for change in changes {
            assert_error(change, Code::NotFound, MEMBER_NOT_FOUND);
        }
    }
    assert_error(
        promote(&client, own.id).await,
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member",
    );

    let learner = add(&client, &[" http://127.0.0.1:1 "], true).await.expect("added");
    assert_eq!(learner.peer_urls, ["http://127.0.0.1:1"], "{product:?}");
    assert_eq!((learner.is_learner, learner.name.as_str()), (true, ""), "{product:?}");
    let mut ids: Vec<u64> = list(&client, true).await.iter().map(|member| member.id).collect();
    assert!(ids.is_sorted(), "{product:?}");
    ids.retain(|id| *id != own.id);
    assert_eq!(ids, [learner.id], "{product:?}");
    assert_error(
        add(&client, &["http://127.0.0.1:2"], true).await,
        Code::FailedPrecondition,
        "etcdserver: too many learner members in cluster",
    );
    assert_error(
        promote(&client, learner.id).await,
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member which is in sync with leader",
    );
    let own_url = &own.peer_urls[0];
    let refused = update(&client, learner.id, own_url).await;
    assert_error(refused, Code::FailedPrecondition, PEER_URL_EXISTS);
    let updated = update(&client, learner.id, "http://127.0.0.1:3")
        .await
        .expect("updated");
    let found = updated.iter().find(|member| member.id == learner.id).expect("there");
    assert_eq!(found.peer_urls, ["http://127.0.0.1:3"], "{product:?}");
    client.put("still", "works").await.expect("a put");

    // The added member is still a learner after a restart, and can be removed.
    let dir = member.stop();
    let member = FIXTURE.start_on(product, dir, &[]).await;
    let client = member.client();
    assert_eq!(list(&client, false).await.len(), 2, "{product:?}");
    let left: Vec<u64> = remove(&client, learner.id)
        .await
        .expect("removed")
        .iter()
        .map(|member| member.id)
        .collect();
    assert_eq!(left, [own.id], "{product:?}");
    assert_error(remove(&client, learner.id).await, Code::NotFound, MEMBER_NOT_FOUND);
    client.put("still", "works").await.expect("a put");
}
test_both_products!(membership_api_matches_etcd_with_one_voter);

/// [MT-13]
async fn leadership_stays_with_the_only_voter(product: Product) {
    let member = FIXTURE.start(product).await;
    let client = member.client();
    let own = list(&client, true).await[0].id;
    let learner = add(&client, &["http://127.0.0.1:1"], true).await.expect("added");
    let move_leader = async |target_id| {
        let request = MoveLeaderRequest { target_id };
        client.maintenance.clone().move_leader(request).await
    };
    let response = move_leader(own).await.expect("it is the leader already").into_inner();
    assert_eq!(response.header, None, "{product:?}");
    for target in [0, 77, learner.id] {
        let text = "etcdserver: bad leader transferee";
        assert_error(move_leader(target).await, Code::FailedPrecondition, text);
    }
}
test_both_products!(leadership_stays_with_the_only_voter);

/// [MT-14], [ERR-4], with the error texts of etcd 3.6.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn downgrade_rejects_bad_targets_and_stays_enabled_across_restart_until_cancelled() {
    let member = FIXTURE.start(Product::Holdfast).await;
    let client = member.client();
    let downgrade = async |action: i32, version: &str| {
        let version = version.to_owned();
        let request = DowngradeRequest { action, version };
        let response = client.maintenance.clone().downgrade(request).await?.into_inner();
        assert_eq!(response.header.expect("a header").revision, 1);
        Ok::<_, Status>(response.version)
    };
    let [validate, enable, cancel] = [
        DowngradeAction::Validate,
        DowngradeAction::Enable,
        DowngradeAction::Cancel,
    ]
    .map(i32::from);
    let format = "etcdserver: wrong downgrade target version format";
    for version in ["", "3", "x.y", "3.4.0.0"] {
        assert_error(downgrade(validate, version).await, Code::InvalidArgument, format);
    }
    let target = "etcdserver: invalid downgrade target version";
    for version in ["3.7.0", "3.8", "3.5.0", "2.4.0"] {
        assert_error(downgrade(validate, version).await, Code::InvalidArgument, target);
        assert_error(downgrade(enable, version).await, Code::InvalidArgument, target);
    }
    assert_error(downgrade(7, "3.6.0").await, Code::Unknown, "etcdserver: unknown method");
    assert_eq!(downgrade(validate, "3.6.9").await.expect("a downgrade"), "3.7");
    assert_eq!(downgrade(cancel, "").await.expect("no downgrade to cancel"), "3.7");
    assert_eq!(downgrade(enable, "3.6").await.expect("begun"), "3.7");
    let in_progress = "etcdserver: cluster has a downgrade job in progress";
    assert_error(downgrade(enable, "3.5").await, Code::FailedPrecondition, in_progress);
    assert_error(downgrade(validate, "3.5").await, Code::FailedPrecondition, in_progress);
    let info = client.status().await.downgrade_info.expect("the info");
    assert_eq!((info.enabled, info.target_version.as_str()), (true, "3.6.0"));

    let dir = member.stop();
    let member = FIXTURE.start_on(Product::Holdfast, dir, &[]).await;
    let client = member.client();
    assert!(client.status().await.downgrade_info.expect("there").enabled);
    let request = DowngradeRequest {
        action: cancel,
        version: String::new(),
    };
    client.maintenance.clone().downgrade(request).await.expect("cancelled");
    let info = client.status().await.downgrade_info.expect("the info");
    assert_eq!((info.enabled, info.target_version.as_str()), (false, ""));
}

/// [MT-16]: the hash is the same for the same content, and different for other content.
async fn database_hash_depends_on_content(product: Product) {
    let member = FIXTURE.start(product).await;
    let client = member.client();
    let hash = async || {
        let response = client
            .maintenance
            .clone()
            .hash(HashRequest {})
            .await
            .expect("a hash")
            .into_inner();
        (response.hash, response.header.expect("a header").revision)
    };
    let (before, revision) = hash().await;
    assert_eq!(revision, 1, "{product:?}");
    assert_eq!(hash().await, (before, 1), "{product:?}");
    client.put("a", "1").await.expect("a put");
    let (after, revision) = hash().await;
    assert!(after != before && revision == 2, "{product:?}");
}
test_both_products!(database_hash_depends_on_content);
