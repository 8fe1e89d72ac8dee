//! The cluster version, during an upgrade from etcd 3.4 and during downgrades.

use std::time::Duration;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::{Cluster, retry, retry_delete};
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::http::request;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::offline_tool::{CommandOutput, run};
use holdfast_tests::ports::free_ports;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;
use proto::etcdserverpb::downgrade_request::DowngradeAction;
use proto::etcdserverpb::{
    AuthUserAddRequest, DowngradeRequest, MemberAddRequest, MemberRemoveRequest, MoveLeaderRequest,
};
use tonic::{Code, Status};

const SINGLE: Fixture = PRODUCTION.single_member("the products take turns on one directory");
const PAIR: Fixture = PRODUCTION.with_size(2, "one member for each version");

const HOLDFAST: Product = Product::Holdfast;
const ETCD_3_4: Product = Product::Etcd(EtcdVersion::V3_4);
const ETCD_3_5: Product = Product::Etcd(EtcdVersion::V3_5);
const ETCD_3_6: Product = Product::Etcd(EtcdVersion::V3_6);
const ETCD_3_7: Product = Product::Etcd(EtcdVersion::V3_7);

/// The cluster version that a member reports.
fn cluster_version(member: &Member) -> String {
    let response = request("GET", &member.peer_endpoint(), "/version");
    let versions: serde_json::Value = serde_json::from_str(&response.body).expect("JSON");
    versions["etcdcluster"].as_str().expect("text").to_owned()
}

async fn wait_for_version(member: &Member, expected: &str) {
    retry(async || match cluster_version(member) {
        version if version == expected => Ok(()),
        version => Err(Status::unknown(format!("{version}, not {expected}"))),
    })
    .await;
}

async fn add_user(client: &Client, name: &str) -> Result<(), Status> {
    let user = AuthUserAddRequest {
        name: name.to_owned(),
        password: "secret".to_owned(),
        ..Default::default()
    };
    client.auth.clone().user_add(user).await.map(drop)
}

async fn move_leader_to(cluster: &Cluster, index: usize) {
    let target_id = cluster.members[index].id().await;
    retry(async || {
        if cluster.leader_index().await == index {
            return Ok(());
        }
        let leader = cluster.leader().await.client();
        let request = MoveLeaderRequest { target_id };
        leader.maintenance.clone().move_leader(request).await.map(drop)
    })
    .await;
}

/// Writes through each member under each leader, and checks that all members have all keys.
async fn write_through_all_members(cluster: &Cluster, round: &str) {
    for index in 0..cluster.members.len() {
        move_leader_to(cluster, index).await;
        for (number, client) in cluster.clients().iter().enumerate() {
            let key = format!("{round} {index} {number}");
            client.put(key.clone(), "x").await.expect("a put");
            for other in cluster.clients() {
                assert_eq!(other.value_of(&key).await, Some("x".into()));
            }
        }
    }
    cluster.wait_for_same_hash().await;
}

/// Upgrades from etcd 3.4: one Holdfast member joins, then each etcd member is restarted as Holdfast with the same data
/// directory. Checks that no etcd 3.4 member crashes in the mixed cluster, whichever member is the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn rolling_upgrade_from_etcd_3_4() {
    require!(EtcdVersion::V3_4);
    let mut cluster = PAIR.cluster(&[ETCD_3_4, ETCD_3_4], &[]).await;
    for client in cluster.clients() {
        client.put("before", "x").await.expect("a put");
    }
    cluster.join(HOLDFAST).await;
    write_through_all_members(&cluster, "joined").await;
    let ours = cluster.members[2].client();
    assert_eq!(cluster_version(&cluster.members[2]), "3.4.0");
    let listed = ours.members().await.expect("a list");
    let mut names: Vec<&str> = listed.iter().map(|member| member.name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["n1", "n2", "n3"]);
    let refused = add_user(&ours, "u").await.expect_err("3.4 would ignore the password");
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused:?}");

    for index in [0, 1] {
        assert_eq!(cluster_version(&cluster.members[2]), "3.4.0");
        let new = restart_as(cluster.members.remove(index), HOLDFAST).await;
        cluster.members.insert(index, new);
        write_through_all_members(&cluster, &format!("replaced {index}")).await;
    }
    for member in &cluster.members {
        wait_for_version(member, "3.5.0").await;
    }
    add_user(&ours, "u").await.expect("a user");
    write_through_all_members(&cluster, "risen").await;
}

/// Before 3.5, etcd persists membership changes immediately, but persists the applied index only together with changes
/// of keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn etcd_3_4_data_dir_without_keys_opens() {
    require!(EtcdVersion::V3_4);
    let mut cluster = SINGLE.cluster(&[ETCD_3_4], &[]).await;
    let new = restart_as(cluster.members.remove(0), HOLDFAST).await;
    cluster.members.push(new);
    write_through_all_members(&cluster, "taken over").await;
}

/// Longer than the interval at which the leader checks the versions.
const VERSION_CHECK_WAIT: Duration = Duration::from_secs(6);

async fn downgrade(client: &Client, action: DowngradeAction, version: &str) {
    let request = DowngradeRequest {
        action: action.into(),
        version: version.to_owned(),
    };
    let response = client.maintenance.clone().downgrade(request).await;
    response.expect("a downgrade");
}

async fn wait_for_downgrade(client: &Client, is_enabled: bool) {
    retry(async || {
        let info = client.status().await.downgrade_info.expect("the info");
        if info.enabled == is_enabled {
            Ok(())
        } else {
            Err(Status::unknown(format!("{info:?}")))
        }
    })
    .await;
}

/// Stops a member and starts `product` on its directory, with the same flags.
async fn restart_as(mut member: Member, product: Product) -> Member {
    let flags = member.flags_with(&[]);
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    member.terminate();
    PRODUCTION.start_on(product, member.into_dir(), &flags).await
}

/// Runs `holdfast level` against this member.
fn level(member: &Member, arguments: &[&str]) -> CommandOutput {
    let endpoint = member.endpoint();
    run([&["level", "--endpoints", &endpoint], arguments].concat())
}

/// [MT-15]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn downgrade_lowers_cluster_version_and_completes() {
    require!(EtcdVersion::V3_6);
    let mut cluster = SINGLE.cluster(&[HOLDFAST], &[]).await;
    let member = &cluster.members[0];
    let client = member.client();
    client.put("k", "v").await.expect("a put");
    wait_for_version(member, "3.7.0").await;

    // Enable a downgrade, then cancel it before any member restarts with another binary.
    downgrade(&client, DowngradeAction::Validate, "3.6").await;
    downgrade(&client, DowngradeAction::Enable, "3.6").await;
    assert_eq!(cluster_version(member), "3.6.0", "at once");
    wait_for_downgrade(&client, true).await;
    downgrade(&client, DowngradeAction::Cancel, "").await;
    wait_for_version(member, "3.7.0").await;

    // The member is stopped right after the response.
    downgrade(&client, DowngradeAction::Enable, "3.6").await;
    let etcd = restart_as(cluster.members.remove(0), ETCD_3_6).await;
    let client = etcd.client();
    assert_eq!(client.value_of("k").await, Some("v".into()));
    wait_for_downgrade(&client, false).await;
    // Restart etcd now that the downgrade has ended. It replays the log from the last raft snapshot, and would exit if
    // Holdfast had left an entry with cluster version 3.7 there.
    let etcd = restart_as(etcd, ETCD_3_6).await;
    assert_eq!(cluster_version(&etcd), "3.6.0");

    // The cluster version rises again, as with etcd.
    let ours = restart_as(etcd, HOLDFAST).await;
    wait_for_version(&ours, "3.7.0").await;
}

/// An etcd member in a cluster with two Holdfast members goes from 3.7 to 3.6 and back, under a leader of either
/// product.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn etcd_in_mixed_cluster_downgrades_and_upgrades() {
    require!(EtcdVersion::V3_6, EtcdVersion::V3_7);
    let mut cluster = PRODUCTION.cluster(&[ETCD_3_7, HOLDFAST, HOLDFAST], &[]).await;
    for leader in [0, 1] {
        for member in &cluster.members {
            wait_for_version(member, "3.7.0").await;
        }
        move_leader_to(&cluster, leader).await;
        let client = cluster.members[2].client();
        downgrade(&client, DowngradeAction::Validate, "3.6").await;
        downgrade(&client, DowngradeAction::Enable, "3.6").await;
        for member in &cluster.members {
            wait_for_version(member, "3.6.0").await;
        }
        for (product, round) in [(ETCD_3_6, "older"), (ETCD_3_7, "newer")] {
            let etcd = &mut cluster.members[0];
            etcd.terminate();
            etcd.set_product(product);
            etcd.launch();
            etcd.wait_until_ready().await;
            write_through_all_members(&cluster, &format!("{round} {leader}")).await;
            assert_eq!(cluster_version(&cluster.members[1]), "3.6.0");
        }
        move_leader_to(&cluster, leader).await;
        downgrade(&client, DowngradeAction::Cancel, "").await;
    }
    for member in &cluster.members {
        wait_for_version(member, "3.7.0").await;
    }
}

/// After a trial of holdfast on the directory of an older etcd, that etcd can be started again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn cluster_version_of_older_etcd_data_is_kept_until_the_level_command_raises_it() {
    require!(EtcdVersion::V3_5, EtcdVersion::V3_6, EtcdVersion::V3_7);
    for (older, version) in [(ETCD_3_5, "3.5.0"), (ETCD_3_6, "3.6.0")] {
        let mut cluster = SINGLE.cluster(&[older], &[]).await;
        wait_for_version(&cluster.members[0], version).await;
        cluster.clients()[0].put("k", "v").await.expect("a put");
        let ours = restart_as(cluster.members.remove(0), HOLDFAST).await;
        tokio::time::sleep(VERSION_CHECK_WAIT).await;
        let output = level(&ours, &[]).success();
        let expected = format!("level {}: etcd", version.trim_end_matches(".0"));
        assert!(output.starts_with(&expected), "{output}");
        assert_contains(&output, "`holdfast level 3.7`");

        let etcd = restart_as(ours, older).await;
        assert_eq!(etcd.client().value_of("k").await, Some("v".into()));
        assert_eq!(cluster_version(&etcd), version);

        // etcd 3.5 logs v2 API requests at startup, and etcd 3.7 exits if it replays them. Holdfast runs between the
        // two, and must remove those entries with a raft snapshot.
        let ours = restart_as(etcd, HOLDFAST).await;
        level(&ours, &["3.7"]).success();
        assert_eq!(cluster_version(&ours), "3.7.0");
        let etcd = restart_as(ours, ETCD_3_7).await;
        assert_eq!(etcd.client().value_of("k").await, Some("v".into()));
    }
}

/// A downgrade of a new cluster, which starts at the newest version.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn lowered_cluster_version_persists_and_allows_older_etcd() {
    require!(EtcdVersion::V3_5);
    let mut cluster = SINGLE.cluster(&[HOLDFAST], &[]).await;
    cluster.clients()[0].put("k", "v").await.expect("a put");
    let member = &cluster.members[0];
    wait_for_version(member, "3.7.0").await;
    let output = level(member, &["3.5", "-w", "json"]).success();
    let output: serde_json::Value = serde_json::from_str(&output).expect("JSON");
    assert_eq!((&output["level"], &output["newest"]), (&"3.5".into(), &"3.7".into()));
    assert_eq!(output["members"][0]["holdfast"], true);
    tokio::time::sleep(VERSION_CHECK_WAIT).await;
    assert_eq!(cluster_version(member), "3.5.0");
    // Start etcd 3.5 twice: the second start replays log entries that the first did not apply, and must accept them.
    for _ in 0..2 {
        let etcd = restart_as(cluster.members.remove(0), ETCD_3_5).await;
        assert_eq!(etcd.client().value_of("k").await, Some("v".into()));
        cluster.members.push(etcd);
    }

    let of_etcd = level(&cluster.members[0], &[]).failure(1);
    assert_contains(&of_etcd, "is an etcd, which raises its level automatically");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn unsupported_cluster_version_error_names_the_member() {
    require!(EtcdVersion::V3_5);
    let cluster = PAIR.cluster(&[HOLDFAST, ETCD_3_5], &[]).await;
    let ours = &cluster.members[0];
    wait_for_version(ours, "3.5.0").await;
    let error = level(ours, &["3.7"]).failure(1);
    assert_contains(&error, "member n2 runs version 3.5.");
    assert_contains(&error, "upgrade it first");
    let error = level(ours, &["3.4"]).failure(1);
    assert_contains(&error, "3.5, the lowest supported level");
    let error = level(ours, &["newest"]).failure(2);
    assert_contains(&error, "expected a version such as 3.7");
    assert_eq!(cluster_version(ours), "3.5.0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_never_started_can_be_replaced() {
    let urls = free_ports::<4>().map(|port| format!("https://127.0.0.1:{port}"));
    let spawn = |own: usize, all: [usize; 3], state: &str| {
        let initial = all.map(|index| format!("n{index}={}", urls[index]));
        let flags = [
            format!("--name=n{own}"),
            format!("--listen-peer-urls={}", urls[own]),
            format!("--initial-advertise-peer-urls={}", urls[own]),
            format!("--initial-cluster={}", initial.join(",")),
            format!("--initial-cluster-state={state}"),
            "--strict-reconfig-check=false".to_owned(),
        ];
        PRODUCTION.spawn(HOLDFAST, MemberDir::new(), &flags.each_ref().map(String::as_str))
    };
    let mut running = [0, 1].map(|own| spawn(own, [0, 1, 2], "new"));
    running[0].wait_until_ready().await;
    let mut cluster = running[0].client().cluster;

    // In this order, some member is unreachable at all times.
    let add = MemberAddRequest {
        peer_urls: vec![urls[3].clone()],
        is_learner: true,
    };
    let members = cluster.member_add(add).await.expect("added").into_inner().members;
    let id = members.iter().find(|it| it.name == "n2").expect("listed").id;
    retry_delete(async || cluster.member_remove(MemberRemoveRequest { id }).await).await;
    for member in &running {
        retry(async || {
            let versions = request("GET", &member.endpoint(), "/version").body;
            let is_decided = versions.contains(r#""etcdcluster":"3.7.0""#);
            is_decided.then_some(()).ok_or(Status::unknown(versions))
        })
        .await;
    }
    let learner = spawn(3, [0, 1, 3], "existing");
    learner.wait_for_log_line("ready to serve client requests", 0).await;
}
