//! Debian 12's Patroni, with a password and a real PostgreSQL, while Holdfast takes over from etcd 3.4.

use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::http;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::patroni::{Patroni, PatroniOptions, RENEWED, Release};
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;
use serde_json::{Value, json};

const FIXTURE: Fixture = PRODUCTION
    .single_member("Patroni talks to one member at a time")
    .plaintext("Patroni logs in with a password");

fn start_patroni(member: &Member, use_proxies: bool) -> Patroni {
    Patroni::start(&PatroniOptions {
        release: Release::Debian12,
        scope: "test",
        name: "a",
        hosts: &[member.address()],
        tls: None,
        login: Some(("root", "pw")),
        use_proxies,
        dcs: &[("ttl", 90), ("loop_wait", 1), ("retry_timeout", 40)],
    })
}

fn call(member: &Member, path: &str, request: &Value) {
    let response = http::post(&member.endpoint(), path, &[], request.to_string().as_bytes());
    assert_eq!(response.status, 200, "{path}: {}", response.body);
}

async fn etcd_with_password() -> Member {
    let member = FIXTURE.start(Product::Etcd(EtcdVersion::V3_4)).await;
    call(&member, "/v3/auth/user/add", &json!({"name": "root", "password": "pw"}));
    call(&member, "/v3/auth/user/grant", &json!({"user": "root", "role": "root"}));
    call(&member, "/v3/auth/enable", &json!({}));
    member
}

async fn replace_with_holdfast(member: &mut Member) {
    member.terminate_async().await;
    member.set_product(Product::Holdfast);
    member.launch();
    member.wait_until_ready().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn patroni_with_use_proxies_keeps_its_lock_through_a_migration_and_a_restart() {
    require!(EtcdVersion::V3_4, Release::Debian12);
    let mut member = etcd_with_password().await;
    let patroni = start_patroni(&member, true);
    patroni.wait_for(RENEWED).await;

    // Each restart invalidates Patroni's token.
    replace_with_holdfast(&mut member).await;
    for _ in 0..2 {
        patroni.wait_for(RENEWED).await;
        patroni.wait_for(RENEWED).await;
        member.restart().await;
    }
    patroni.wait_for(RENEWED).await;
    assert!(!patroni.log().contains("demot"), "{}", patroni.log());
}

/// The reason for the warning in the migration guide: as in etcd 3.7, the list of members needs a token.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn patroni_without_use_proxies_cannot_list_the_members() {
    require!(EtcdVersion::V3_4, Release::Debian12);
    let mut member = etcd_with_password().await;
    replace_with_holdfast(&mut member).await;
    let patroni = start_patroni(&member, false);
    patroni.wait_for("etcdserver: user name is empty").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn patroni_with_a_password_starts_while_authentication_is_off() {
    require!(Release::Debian12);
    let member = FIXTURE.start(Product::Holdfast).await;
    member.set_level(EtcdVersion::V3_5, &[]).await;
    start_patroni(&member, false).wait_for(RENEWED).await;
}
