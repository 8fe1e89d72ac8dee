//! Leases, tools and lost quorums in clusters of three members.

use std::time::Duration;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::cluster::retry;
use holdfast_tests::etcdctl::{EtcdctlProcess, etcdctl};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::requests;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::{available, require};
use serde_json::Value;

use proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseTimeToLiveRequest, MemberAddRequest, MemberRemoveRequest, RangeRequest,
};

const OURS: Product = Product::Holdfast;

/// [LE-9]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leases_can_be_renewed_through_every_member() {
    for products in available([[OURS, OURS, OURS], [OURS, Product::reference(), OURS]]) {
        let cluster = PRODUCTION.cluster(&products, &[]).await;
        let clients = cluster.clients();
        clients[0].grant_lease(77, 5).await.expect("a lease");
        clients[1].put_with_lease("leased", "", 77).await.expect("a put");
        // Keep renewing the lease for longer than its TTL.
        for round in 0..12 {
            let client = &clients[round % 3];
            let renewals = tokio_stream::iter([LeaseKeepAliveRequest { id: 77 }]);
            let mut responses = client
                .lease
                .clone()
                .lease_keep_alive(renewals)
                .await
                .expect("a stream")
                .into_inner();
            let response = responses.message().await.expect("no error").expect("a response");
            assert_eq!(response.ttl, 5, "through {products:?} {}", round % 3);
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        for client in &clients {
            let request = LeaseTimeToLiveRequest { id: 77, keys: true };
            let left = client
                .lease
                .clone()
                .lease_time_to_live(request)
                .await
                .expect("an existing lease")
                .into_inner();
            assert!(left.ttl >= 1 && left.granted_ttl == 5, "{left:?}");
            assert_eq!(left.keys, ["leased"]);
            let unknown = LeaseTimeToLiveRequest { id: 78, keys: false };
            let none = client.lease.clone().lease_time_to_live(unknown).await;
            assert_eq!(none.expect("a response").into_inner().ttl, -1);
        }
        // The lease expires once its renewals stop.
        let gone = async || {
            let left = clients[2].value_of("leased").await;
            match left {
                None => Ok(()),
                Some(_) => Err(tonic::Status::unknown("still there")),
            }
        };
        retry(gone).await;
        cluster.wait_for_same_hash().await;
        let revoked = clients[2].revoke_lease(77).await;
        let text = revoked.expect_err("it is gone").message().to_owned();
        assert_eq!(text, "etcdserver: requested lease not found");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn etcdctl_cluster_commands_work() {
    require!(EtcdVersion::V3_4, EtcdVersion::reference());
    let mut cluster = PRODUCTION.cluster(&[OURS, OURS, OURS], &[]).await;
    let endpoints: Vec<String> = cluster.members.iter().map(|member| member.endpoint()).collect();
    let all = endpoints.join(",");
    // A new connection between members counts as healthy only after some seconds, so first retry adding a learner until
    // the cluster accepts membership changes.
    let mut calls = cluster.members[0].client().cluster;
    let probe = MemberAddRequest {
        peer_urls: vec!["http://127.0.0.1:3".to_owned()],
        is_learner: true,
    };
    let added = retry(async || calls.clone().member_add(probe.clone()).await).await;
    let id = added.into_inner().member.expect("the new member").id;
    let removed = calls.member_remove(MemberRemoveRequest { id }).await;
    removed.expect("a learner can always be removed");
    for version in [EtcdVersion::V3_4, EtcdVersion::reference()] {
        let run = |line: &str| etcdctl(version, &endpoints[0], line.split(' '));
        let json = |line: &str| -> Value {
            // With --cluster, etcdctl 3.4 sends a server name that HTTP/2 forbids and h2 rejects, so that version gets
            // a list of all endpoints instead.
            let text = match version {
                EtcdVersion::V3_4 => etcdctl(version, &all, format!("{line} -w json").split(' ')),
                _ => run(&format!("{line} --cluster -w json")),
            };
            serde_json::from_str(&text).expect("JSON")
        };
        assert_eq!(run("put k v").trim(), "OK");
        let health = json("endpoint health");
        let healthy = health.as_array().expect("a list").iter();
        assert_eq!(healthy.filter(|one| one["health"] == true).count(), 3);
        let status = json("endpoint status");
        let leaders: Vec<u64> = status
            .as_array()
            .expect("a list")
            .iter()
            .filter_map(|one| one["Status"]["leader"].as_u64())
            .collect();
        assert_eq!(leaders.len(), 3);
        assert!(leaders.iter().all(|leader| *leader == leaders[0]));
        let hashes = json("endpoint hashkv");
        let hashes: Vec<&Value> = hashes
            .as_array()
            .expect("a list")
            .iter()
            .map(|one| &one["HashKV"]["hash"])
            .collect();
        assert!(
            hashes.len() == 3 && hashes.iter().all(|hash| *hash == hashes[0]),
            "{hashes:?}"
        );

        // Transfers leadership to the next member.
        let list = || -> Value { serde_json::from_str(&run("member list -w json")).expect("JSON") };
        let members = list();
        let members = members["members"].as_array().expect("a list");
        let next = members
            .iter()
            .find(|member| member["ID"].as_u64() != Some(leaders[0]))
            .and_then(|member| member["ID"].as_u64())
            .expect("another member");
        let moved = etcdctl(version, &all, ["move-leader", &format!("{next:x}")]);
        assert_contains(&moved, "Leadership transferred");
        assert_eq!(cluster.leader().await.client().status().await.leader, next);

        // Adds a member and removes it again. Its id depends on the URL and the current second, and cannot be reused.
        let url = match version {
            EtcdVersion::V3_4 => "http://127.0.0.1:4",
            _ => "http://127.0.0.1:5",
        };
        let added = run(&format!("member add n9 --learner --peer-urls {url}"));
        assert!(
            added.contains(&format!("n9={url}")) && added.contains("n3=https://"),
            "{added}"
        );
        let listed = list();
        let listed = listed["members"].as_array().expect("a list");
        let new = listed
            .iter()
            .find(|member| member["isLearner"] == Value::Bool(true))
            .and_then(|member| member["ID"].as_u64())
            .expect("the learner");
        run(&format!("member update {new:x} --peer-urls http://127.0.0.1:2"));
        let removed = run(&format!("member remove {new:x}"));
        assert_contains(&removed, "removed from cluster");
        assert_eq!(run("del k").trim(), "1");
    }
    cluster.wait_until_ready().await;
    cluster.wait_for_same_hash().await;
}

/// Commands of etcdctl that consist of several calls, some of which block.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcdctl_lock_elect_and_make_mirror_work_against_a_cluster() {
    let version = EtcdVersion::reference();
    require!(EtcdVersion::reference());
    let cluster = PRODUCTION.cluster(&[OURS, OURS, OURS], &[]).await;
    let endpoints: Vec<String> = cluster.members.iter().map(Member::endpoint).collect();
    let client = cluster.members[0].client();

    // 1. A client that waits for a lock through another member gets the lock when the first client releases it.
    let mut holder = EtcdctlProcess::etcdctl(version, &endpoints[0], ["lock", "mutex"]);
    assert!(holder.line().starts_with("mutex/"));
    let mut waiter = EtcdctlProcess::etcdctl(version, &endpoints[1], ["lock", "mutex"]);
    let both = requests::range("mutex/", "mutex0");
    let two_keys = async || match client.range(both.clone()).await?.count {
        2 => Ok(()),
        _ => Err(tonic::Status::unknown("no client waits")),
    };
    retry(two_keys).await;
    holder.interrupt();
    assert!(waiter.line().starts_with("mutex/"));
    waiter.interrupt();
    let output = etcdctl(version, &endpoints[2], ["lock", "mutex", "echo", "mine"]);
    assert_eq!(output.trim(), "mine");

    // 2. An observer on another member sees the elected leader.
    let mut elected = EtcdctlProcess::etcdctl(version, &endpoints[0], ["elect", "chair", "one"]);
    assert!(elected.line().starts_with("chair/"));
    assert_eq!(elected.line(), "one");
    let mut observer = EtcdctlProcess::etcdctl(version, &endpoints[1], ["elect", "-l", "chair"]);
    assert!(observer.line().starts_with("chair/"));
    assert_eq!(observer.line(), "one");
    elected.interrupt();

    // 3. A mirror receives existing and new keys.
    let other = PRODUCTION
        .single_member("the target of the mirror")
        .plaintext("make-mirror has separate flags for its target")
        .start(OURS)
        .await;
    client.put("m/before", "1").await.expect("a put");
    let to = other.endpoint();
    let _mirrors = EtcdctlProcess::etcdctl(version, &endpoints[2], ["make-mirror", "--prefix=m/", &to]);
    for key in ["m/before", "m/after"] {
        client.put(key, "2").await.expect("a put");
        let is_there = async || match other.client().value_of(key).await {
            Some(_) => Ok(()),
            None => Err(tonic::Status::unknown("not mirrored yet")),
        };
        retry(is_there).await;
    }
}

/// The speed depends on the machine, so the test allows `etcdctl check perf` to report that the speed is too low.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn etcdctl_check_perf_runs_and_cleans_up() {
    require!(EtcdVersion::reference());
    let cluster = PRODUCTION.cluster(&[OURS, OURS, OURS], &[]).await;
    let endpoints: Vec<String> = cluster.members.iter().map(Member::endpoint).collect();
    let arguments = ["check", "perf", "--load=s", "--auto-compact", "--auto-defrag"];
    let all = endpoints.join(",");
    let measured = EtcdctlProcess::etcdctl(EtcdVersion::reference(), &all, arguments).output();
    for done in ["Compacted with revision", "Defragmented", "hroughput", "Stddev"] {
        assert!(measured.contains(done), "{done}: {measured}");
    }
    assert_eq!(cluster.members[1].client().all_keys().await.kvs.len(), 0);
    cluster.wait_for_same_hash().await;
}

holdfast_tests::test_both_products!(write_that_no_leader_accepts_exceeds_its_deadline_without_effect);

/// [KV-47]
async fn write_that_no_leader_accepts_exceeds_its_deadline_without_effect(product: Product) {
    let mut cluster = PRODUCTION.cluster(&[product; 3], &[]).await;
    let client = cluster.members[0].client();
    cluster.members[1..].iter_mut().for_each(Member::kill_process);
    while client.status().await.leader != 0 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    // On a loaded machine, the other timeout can come first.
    let mut attempts = 0;
    let (key, status) = retry(async || {
        attempts += 1;
        let key = format!("key-{attempts}");
        match client.put(key.clone(), "").await.expect_err("no quorum") {
            status if status.code() == tonic::Code::DeadlineExceeded => Ok((key, status)),
            status => Err(status),
        }
    })
    .await;
    assert_eq!(status.message(), "context deadline exceeded");

    cluster.members[1].restart().await;
    retry(async || client.put("later", "").await).await;
    assert_eq!(client.value_of(&key).await, None);
}

/// [KV-47], [KV-48]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_time_out_without_a_quorum() {
    let mut cluster = PRODUCTION.cluster(&[OURS, OURS, OURS], &[]).await;
    let client = cluster.members[0].client();
    client.put("k", "v").await.expect("a put");
    for index in [1, 2] {
        cluster.members[index].kill_process();
    }
    let request = requests::get("k");
    let (read, written) = tokio::join!(client.range(request.clone()), client.put("k", "w"));
    let is_timeout = |status: &tonic::Status| {
        status.code() == tonic::Code::Unavailable && status.message().starts_with("etcdserver: request timed out")
    };
    let status = read.expect_err("a read without a quorum fails");
    assert!(is_timeout(&status), "{status:?}");
    // The member may already know that it has no leader.
    let status = written.expect_err("a write without a quorum fails");
    assert!(
        is_timeout(&status) || status.code() == tonic::Code::DeadlineExceeded,
        "{status:?}"
    );
    let serializable = RangeRequest {
        serializable: true,
        ..request
    };
    let found = client.range(serializable).await.expect("a serializable read").kvs;
    assert_eq!(found[0].value, "v");
}
