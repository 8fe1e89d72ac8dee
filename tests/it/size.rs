//! `provision size` measures real members. The crate `sizing` tests the model, and the benchmark its accuracy.

use std::process::{Command, Output};
use std::time::Duration;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::{pki, requests, test_both_products, tools};
use proto::etcdserverpb::{AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};
use serde_json::{Value, json};

const SINGLE: Fixture = PRODUCTION.single_member("each member measures only itself");
/// The bounds on what a record takes besides its key and value.
const OVERHEAD: [u64; 2] = [50, 60];

async fn run(member: &Member, arguments: &[&str], password: Option<&str>) -> Output {
    let mut command = Command::new(tools::provision());
    command.args(["size", "--endpoint", &member.url()]).args(arguments);
    command.envs(password.map(|password| ("ETCDCTL_PASSWORD", password)));
    if member.url().starts_with("https") {
        for (flag, file) in [
            ("--cacert", "ca.crt"),
            ("--cert", "client.crt"),
            ("--key", "client.key"),
        ] {
            command.arg(flag).arg(pki::directory().join(file));
        }
    }
    let output = tokio::task::spawn_blocking(move || command.output()).await;
    output.expect("no panic").expect("provision starts")
}

async fn size(member: &Member, arguments: &[&str]) -> Value {
    let output = run(member, &[&["--json"], arguments].concat(), None).await;
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).expect("UTF-8");
    serde_json::from_str::<Value>(text.lines().last().expect("a result")).expect("JSON")["result"].take()
}

fn number(result: &Value, pointer: &str) -> f64 {
    result.pointer(pointer).and_then(Value::as_f64).expect(pointer)
}

/// Writes keys of any bytes, many of them below a few prefixes. Returns their number, and their size with the values.
async fn fill(client: &Client) -> (u64, u64) {
    let mut random = fastrand::Rng::with_seed(1);
    let mut pairs = std::collections::BTreeMap::new();
    while pairs.len() < 3_000 {
        let letters = std::iter::repeat_with(|| [0, b'/', b'a', 0xfe, 0xff][random.usize(..5)]);
        let key = Vec::from_iter(letters.take(1 + pairs.len() % 9));
        pairs.insert(
            [key, Vec::from(&b"x"[..random.usize(..2)])].concat(),
            random.usize(1..300),
        );
        // The short keys run out.
        pairs.insert(format!("/dense/{}", pairs.len()).into_bytes(), 10);
    }

    let puts = pairs
        .iter()
        .map(|(key, bytes)| requests::op_put(key.clone(), vec![b'.'; *bytes]));
    for batch in Vec::from_iter(puts).chunks(128) {
        client.txn(requests::txn(batch.to_vec())).await.expect("a transaction");
    }
    let bytes = pairs.iter().map(|(key, bytes)| (key.len() + bytes) as u64).sum();
    (pairs.len() as u64, bytes)
}

test_both_products!(live_data_and_writes_are_measured);
async fn live_data_and_writes_are_measured(product: Product) {
    let member = SINGLE.start_with(product, &["--quota-backend-bytes=536870912"]).await;
    let client = member.client();
    let (keys, bytes) = fill(&client).await;
    client.put("hot", vec![b'.'; 997]).await.expect("a put");
    client.put("deleted", vec![b'.'; 100_000]).await.expect("a put");
    client.delete("deleted", "").await.expect("a deletion");

    let rewrite = async {
        loop {
            client.put("hot", vec![b'.'; 997]).await.expect("a put");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let result = tokio::select! {
        result = size(&member, &["--observe", "3s"]) => result,
        () = rewrite => unreachable!("it never ends"),
    };

    assert_eq!(result["load"]["keys"], keys + 1);
    let overhead = (number(&result, "/load/live_bytes") as u64 - bytes - 1_000) / (keys + 1);
    assert!((OVERHEAD[0]..=OVERHEAD[1]).contains(&overhead), "{overhead}");
    let per_write = number(&result, "/load/history_bytes_per_second") / number(&result, "/load/writes_per_second");
    assert!((1_040.0..1_070.0).contains(&per_write), "{result}");
    assert_eq!(result["load"]["live_bytes_per_day"], 0, "{result}");
    assert_eq!(result["store"]["quota_bytes"], 512 << 20);
    assert_eq!(result["compaction"]["is_change"], true, "nothing compacts: {result}");

    // The lines are a valid configuration.
    let dir = tempfile::tempdir().expect("a directory");
    let lines = result["settings"].as_array().expect("lines").iter();
    let text = String::from_iter(lines.map(|line| format!("{}\n", line.as_str().expect("a line"))));
    std::fs::write(dir.path().join("provision.toml"), text).expect("written");
    let mut render = Command::new(tools::provision());
    let render = render.args(["render", "--config", "provision.toml", "--out", "out"]);
    let rendered = render.current_dir(dir.path()).output().expect("provision starts");
    assert!(rendered.status.success(), "{rendered:?}");
}

test_both_products!(store_of_kubernetes_needs_a_password_and_gets_no_compaction);
async fn store_of_kubernetes_needs_a_password_and_gets_no_compaction(product: Product) {
    let member = SINGLE.plaintext("users have passwords").start(product).await;
    let client = member.client();
    client.put("compact_rev_key", "0").await.expect("a put");
    let (mut auth, root) = (client.auth.clone(), || "root".to_owned());
    let user = AuthUserAddRequest {
        name: root(),
        password: "secret".to_owned(),
        ..AuthUserAddRequest::default()
    };
    auth.user_add(user).await.expect("a user");
    let grant = AuthUserGrantRoleRequest {
        user: root(),
        role: root(),
    };
    auth.user_grant_role(grant).await.expect("a role");
    auth.auth_enable(AuthEnableRequest {}).await.expect("enabled");

    let refused = run(&member, &["--observe", "3s"], None).await;
    assert!(!refused.status.success(), "{refused:?}");
    assert_contains(&String::from_utf8_lossy(&refused.stderr), "use --user");

    let output = run(&member, &["--observe", "3s", "--user", "root"], Some("secret")).await;
    let screen = String::from_utf8_lossy(&output.stdout);
    assert_contains(&screen, "Kubernetes compacts this store");
    assert!(!screen.contains("storage.compaction"), "{screen}");
}

test_both_products!(store_with_the_alarm_nospace_is_reported_as_full);
async fn store_with_the_alarm_nospace_is_reported_as_full(product: Product) {
    let member = SINGLE.start_with(product, &["--quota-backend-bytes=4194304"]).await;
    while member.client().put("hot", vec![b'.'; 200_000]).await.is_ok() {}

    let result = size(&member, &["--observe", "3s"]).await;
    assert_eq!(result["store"]["seconds_to_quota"], 0, "{result}");
    assert_contains(&result["unknown"].to_string(), "that the full store refuses");
    assert_eq!(result["database"]["quota_bytes"], 2_u64 << 30);
}

#[tokio::test]
#[ignore = "slow"]
async fn record_survives_a_restart_and_damage_only_ends_it() {
    let mut member = SINGLE.start(Product::subject()).await;
    let file = member.dir().data().join("member/load");
    member.client().put("key", "value").await.expect("a put");
    while !file.exists() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    member.kill_process();
    member.restart().await;
    let result = size(&member, &[]).await;
    assert!(number(&result, "/store/observed_seconds") >= 10.0, "{result}");
    assert!(number(&result, "/load/writes_per_second") > 0.0, "{result}");

    member.kill_process();
    let mut bytes = std::fs::read(&file).expect("read");
    bytes[4] ^= 1;
    std::fs::write(&file, bytes).expect("written");
    member.restart().await;
    member.wait_for_log_line("cannot read the samples of the load", 0).await;
    let result = size(&member, &[]).await;
    assert_eq!(result["load"]["keys"], json!(1));
    assert_eq!(number(&result, "/load/writes_per_second"), 0.0, "{result}");
}
