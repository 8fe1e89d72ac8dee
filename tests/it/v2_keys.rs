//! Keys of etcd's v2 API are dropped only with consent, and never cost the quorum.

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::{http, offline_tool};
use prerequisites::require;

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
