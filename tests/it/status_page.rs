//! The status page, tested in a browser.

use std::process::Command;

use holdfast_tests::curl::curl;
use holdfast_tests::etcdctl::etcdctl;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::tools::{EtcdVersion, checkout};
use holdfast_tests::{http, pki};
use prerequisites::{Need, require};

use crate::quota_guard::{VALUE_BYTES, accepts, fill};

const FIXTURE: Fixture = PRODUCTION.plaintext("the browser has no client certificate");

const HOLDFAST: Product = Product::Holdfast;

/// Runs `tests/clients/status_page.js` with a browser.
fn browse(member: &Member, arguments: &[&str]) {
    let modules = checkout().join("target/clients/node/node_modules");
    let output = Command::new("node")
        .arg(checkout().join("tests/clients/status_page.js"))
        .arg(member.url())
        .args(arguments)
        .env("NODE_PATH", modules)
        .output()
        .expect("node can be run");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && printed.ends_with("ok\n"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn page_shows_cluster_sizes_and_key_history() {
    require!(EtcdVersion::reference(), Need::Clients, "node");
    let flags = ["--status-page", "--bcrypt-cost", "4"];
    let cluster = FIXTURE
        .with_size(2, "the browser script expects two rows")
        .cluster(&[HOLDFAST, HOLDFAST], &flags)
        .await;
    let endpoint = cluster.members[0].endpoint();
    let ctl = |lines: &[&str]| {
        for line in lines {
            etcdctl(EtcdVersion::reference(), &endpoint, line.split(' '));
        }
    };
    ctl(&[
        "put /app/config 0",
        "put /app/gone x",
        "put /app/config 1",
        "del /app/gone",
        "put /app/config <b>2</b>",
        "compaction 3",
    ]);
    let client = cluster.members[0].client();
    for number in 0..120 {
        client.put("often", number.to_string()).await.expect("a put");
    }
    browse(&cluster.members[0], &[]);
    ctl(&[
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
        "--user=root:secret put mine 1",
    ]);
    browse(&cluster.members[1], &["root:secret"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn headline_reports_frozen_and_stopped_members_and_a_missing_leader() {
    require!(Need::Clients, "node");
    let cluster = FIXTURE.cluster(&[HOLDFAST; 3], &["--status-page"]).await;
    let processes: Vec<String> = cluster
        .members
        .iter()
        .enumerate()
        .map(|(number, member)| format!("n{}={}", number + 1, member.pid()))
        .collect();
    let mut arguments = vec!["--faults"];
    arguments.extend(processes.iter().map(String::as_str));
    browse(&cluster.members[0], &arguments);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn page_shows_what_du_and_history_show() {
    require!(Need::Clients, "node");
    let member = FIXTURE.start_with(HOLDFAST, &["--status-page"]).await;
    let client = member.client();
    let put = async |key: &[u8], value: &[u8]| client.put(key.to_vec(), value.to_vec()).await.expect("a put");
    for number in 0..120 {
        put(format!("/app/cache/{number}").as_bytes(), b"x").await;
    }
    for key in [b"/app/sessions/0", b"/app/sessions/1"] {
        put(key, &[b'x'; 3000]).await;
    }
    put(b"/odd/bin\xfd\xfc", b"").await;
    put(b"/odd/bin\xff\xfe", b"caf\xe9").await;
    put(b"/odd/bin\xff\xfe", br#"{"apiVersion":"v1","kind":"Config"}"#).await;
    put(format!("/odd/{}", "k".repeat(300_000)).as_bytes(), b"of the long key").await;
    put(b"/long", format!("{}END", "x".repeat(400)).as_bytes()).await;
    put(b"/gone/a", b"x").await;
    client.delete("/gone/a", "").await.expect("a deletion");
    browse(&member, &["--odd-keys"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn form_for_signing_in_does_not_hide_a_missing_leader() {
    require!(EtcdVersion::reference(), Need::Clients, "node");
    let cluster = FIXTURE
        .cluster(&[HOLDFAST; 3], &["--status-page", "--bcrypt-cost", "4"])
        .await;
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        etcdctl(
            EtcdVersion::reference(),
            &cluster.members[0].endpoint(),
            line.split(' '),
        );
    }
    let [second, third] = [1, 2].map(|index| cluster.members[index].pid().to_string());
    browse(&cluster.members[0], &["--session", &second, &third]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn headline_reports_a_full_store_without_the_guard() {
    require!(Need::Clients, "node");
    let member = FIXTURE
        .start_with(HOLDFAST, &["--status-page", "--quota-backend-bytes=5000000"])
        .await;
    let client = member.client();
    for number in 0..1000 {
        if !accepts(&client, &format!("/a/{number}"), VALUE_BYTES).await {
            break;
        }
    }
    browse(
        &member,
        &["--headline", "Writes are refused, because of the alarm NOSPACE"],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn headline_reports_a_full_budget() {
    require!(Need::Clients, "node");
    let member = FIXTURE
        .start_with(HOLDFAST, &["--status-page", "--prefix-budgets=/a/=150000"])
        .await;
    fill(&member, |number| format!("/a/{number}")).await;
    browse(&member, &["--headline", "A full budget refuses writes below /a/."]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn refusals_are_reported_while_they_last() {
    let flags = [
        "--status-page",
        "--prefix-budgets=/a/=150000",
        "--quota-guard",
        "--quota-backend-bytes=27000000",
    ];
    let member = FIXTURE.start_with(HOLDFAST, &flags).await;
    let client = member.client();
    let check = |guard: bool, budget: bool| {
        let body = http::request("GET", &member.endpoint(), "/status/refusals").body;
        let refusals: serde_json::Value = serde_json::from_str(&body).expect("JSON");
        assert_eq!(refusals, serde_json::json!({ "guard": guard, "budget": budget }));
    };

    // One oversized write does not make a budget full.
    assert!(!accepts(&client, "/a/huge", 200_000).await);
    check(false, false);
    fill(&member, |number| format!("/a/{number}")).await;
    check(false, true);
    client.delete("/a/0", "").await.expect("a deletion");
    check(false, false);
    fill(&member, |number| format!("/b/{number}")).await;
    check(true, false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn page_is_served_only_with_its_flag() {
    require!("curl");
    let member = FIXTURE.start(HOLDFAST).await;
    assert_eq!(curl(&[&format!("{}/status", member.url())]).status, 404);
    let flags = ["--status-page"];
    let member = FIXTURE.start_with(HOLDFAST, &flags).await;
    for (path, status) in [
        ("/status", 200),
        ("/status/page.js", 200),
        ("/status/page.css", 200),
        ("/status/", 200),
        ("/status/peers", 200),
        ("/status/version", 200),
        ("/status/other", 404),
        ("/status/../metrics", 404),
    ] {
        let url = format!("{}{path}", member.url());
        assert_eq!(curl(&["--path-as-is", &url]).status, status, "{path}");
    }
    let posted = curl(&["--data", "{}", &format!("{}/status", member.url())]);
    assert_eq!(posted.status, 405);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn certificate_identifies_the_user_only_for_the_members_own_origin() {
    require!("curl");
    let fixture = PRODUCTION.single_member("each member checks its own requests");
    // Not even an origin that may use the gateway gets the browser's certificate.
    let member = fixture.start_with(HOLDFAST, &["--status-page", "--cors=*"]).await;
    let (url, address) = (member.url(), member.address());
    let file = |name: &str| pki::directory().join(name).display().to_string();
    let (ca, certificate, key) = (file("ca.crt"), file("client.crt"), file("client.key"));

    for (origin, expected) in [
        (url.clone(), 200),
        ("null".to_owned(), 400),
        (format!("http://{address}"), 400),
        ("https://127.0.0.1".to_owned(), 400),
        (format!("{url}0"), 400),
        (format!("{url}.page.example"), 400),
        ("https://page.example".to_owned(), 400),
    ] {
        for version in ["--http1.1", "--http2"] {
            let (header, users) = (format!("Origin: {origin}"), format!("{url}/v3/auth/user/list"));
            let tls = ["--cacert", &ca, "--cert", &certificate, "--key", &key];
            let response = curl(&[&tls[..], &[version, "--header", &header, "--data", "{}", &users]].concat());
            assert_eq!(response.status, expected, "{origin} {version}: {}", response.text());
        }
    }
}
