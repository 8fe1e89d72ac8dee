//! The log says who has changed users, roles and members, and from where.

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::etcdctl::etcdctl;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;
use proto::etcdserverpb::{AuthenticateRequest, MemberRemoveRequest};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn changes_are_logged_with_their_author_and_address() {
    require!(EtcdVersion::V3_7);
    let member = PRODUCTION.start_with(Product::Holdfast, &["--bcrypt-cost=4"]).await;
    for (command, action, subject) in [
        ("user add ann:hunter2", "add a user", "ann"),
        ("role add web", "add a role", "web"),
        (
            "role grant-permission web read /a/ --prefix",
            "grant a permission",
            "web: READ [/a/, /a0)",
        ),
        ("user grant-role ann web", "grant a role", "web to ann"),
        ("user delete ann", "delete a user", "ann"),
        ("auth disable", "disable authentication", ""),
    ] {
        let from = member.log().len();
        etcdctl(EtcdVersion::V3_7, &member.endpoint(), command.split(' '));
        let line = member.wait_for_log_line(&format!("\"audit: {action}\""), from).await;
        assert_contains(
            &line,
            &format!(r#""subject":"{subject}","by":"root","remote-addr":"127."#),
        );
    }
    member
        .client()
        .cluster
        .member_remove(MemberRemoveRequest { id: 1 })
        .await
        .expect_err("no such member");
    member.wait_for_log_line("audit: remove a member: failed", 0).await;
    assert!(!member.log().contains("hunter2"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_logins_are_logged_at_a_limited_rate() {
    const ATTEMPTS: usize = 300;
    let member = PRODUCTION.start(Product::Holdfast).await;
    let mut client = member.client();
    for _ in 0..ATTEMPTS {
        let request = AuthenticateRequest {
            name: "nobody".into(),
            password: "hunter2".into(),
        };
        client.auth.authenticate(request).await.expect_err("no such user");
    }
    let line = member.wait_for_log_line("audit: login", 0).await;
    assert_contains(&line, r#""user":"nobody","remote-addr":"127."#);
    assert!(member.log().matches("audit: login").count() < ATTEMPTS);
    assert!(!member.log().contains("hunter2"));
}
