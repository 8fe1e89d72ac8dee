//! A client creates ConfigMaps until the store refuses them, while a node is updated steadily. Shows what still works
//! then, on Holdfast and on etcd.

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use holdfast_tests::member::{Member, Product};
use holdfast_tests::ports::free_port;
use holdfast_tests::tools::{EtcdVersion, checkout};
use serde_json::{Value, json};
use tokio::time::{Instant, MissedTickBehavior};

use super::{KillOnDrop, PLAINTEXT, TOKEN, start_server};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const NODES: &str = "/api/v1/nodes";
/// With updates of 200 kB, the node's history varies between 8 and 16 % of the quota.
const TICK: Duration = Duration::from_millis(200);
/// Three of the API server's compactions.
const TICKS_PER_ROUND: u32 = 75;
/// Twelve of the API server's compactions.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether only the ConfigMaps were refused on Holdfast, and only until they were deleted.
pub(crate) async fn run(release: &str) -> bool {
    let quota = "--quota-backend-bytes=67108864";
    fill(release, Product::Etcd(EtcdVersion::V3_7), &[quota]).await;
    fill(release, Product::Holdfast, &[quota, "--quota-guard"]).await
}

#[expect(clippy::print_stdout, reason = "a program that reports")]
async fn fill(release: &str, product: Product, flags: &[&str]) -> bool {
    let mut cluster = PLAINTEXT.cluster(&[product; 3], flags).await;
    let urls: Vec<String> = cluster.members.iter().map(Member::url).collect();
    let dir = tempfile::tempdir().expect("a temporary directory");
    let api = ApiServer { port: free_port() };
    let programs = checkout().join("target/kubernetes").join(release);
    let start = || KillOnDrop(start_server(&programs, dir.path(), &urls.join(","), api.port));
    let mut server = start();
    let named = |name: &str| json!({ "metadata": { "name": name } });
    wait_for(|| api.call("POST", LEASES, &named("node")))
        .await
        .expect("the API server starts");
    wait_for(|| api.call("POST", SECRETS, &named("first")))
        .await
        .expect("the namespace exists");

    let report = json!({ "metadata": { "generateName": "report-" }, "data": { "text": "x".repeat(400_000) } });
    let create = || api.call("POST", CONFIG_MAPS, &report);
    api.call("POST", NODES, &named("node")).expect("a node");
    let mut updates = 0;
    let mut update = || {
        updates += 1;
        let annotations = json!({ "status": format!("{updates:05}").repeat(40_000) });
        api.call(
            "PATCH",
            &format!("{NODES}/node"),
            &json!({ "metadata": { "annotations": annotations } }),
        )
    };
    let (mut created, mut failed) = (0, Vec::new());
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The store is full after the third round. Then each member restarts, and the API server.
    for round in 0..8 {
        match round {
            3..=5 => cluster.members[round - 3].restart().await,
            6 => {
                drop(server);
                server = start();
                wait_for(|| api.call("PATCH", &format!("{LEASES}/node"), &json!({})))
                    .await
                    .expect("it starts again");
            }
            _ => {}
        }
        for _ in 0..TICKS_PER_ROUND {
            ticks.tick().await;
            failed.extend(update().err());
            // The client ignores errors, as a controller does.
            created += usize::from(create().is_ok());
        }
    }
    let refusal = create().expect_err("the store is full");
    println!("{product:?}: after {created} ConfigMaps: {refusal}");

    let renewal = json!({ "spec": { "renewTime": "2030-01-01T00:00:00.000000Z" } });
    let updated = failed
        .first()
        .map_or(Ok(()), |first| Err(format!("{} failed: {first}", failed.len())));
    let results = [
        ("update the node all the time", updated),
        (
            "renew a node's lease",
            api.call("PATCH", &format!("{LEASES}/node"), &renewal),
        ),
        ("create a Secret", api.call("POST", SECRETS, &named("second"))),
        ("delete the ConfigMaps", api.call("DELETE", CONFIG_MAPS, &json!({}))),
        ("create one within a minute", wait_for(create).await),
    ];
    for (step, result) in &results {
        println!("  {step}: {}", result.as_ref().err().map_or("ok", String::as_str));
    }
    results.iter().all(|(_, result)| result.is_ok())
}

async fn wait_for(call: impl Fn() -> Result<(), String>) -> Result<(), String> {
    let started = Instant::now();
    loop {
        match call() {
            Err(_) if started.elapsed() < TIMEOUT => tokio::time::sleep(Duration::from_secs(1)).await,
            result => return result,
        }
    }
}

struct ApiServer {
    port: u16,
}

impl ApiServer {
    /// Returns the server's message if the request fails.
    fn call(&self, method: &str, path: &str, body: &Value) -> Result<(), String> {
        let format = if method == "PATCH" { "merge-patch+json" } else { "json" };
        let mut curl = Command::new("curl")
            .args(["--silent", "--insecure", "--fail-with-body", "--noproxy", "*"])
            .args(["--request", method, "--data-binary", "@-"])
            .args(["--header", &format!("Authorization: Bearer {TOKEN}")])
            .args(["--header", &format!("Content-Type: application/{format}")])
            .arg(format!("https://127.0.0.1:{}{path}", self.port))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("curl is installed");
        curl.stdin
            .take()
            .expect("a pipe")
            .write_all(body.to_string().as_bytes())
            .expect("curl reads the body");
        let output = curl.wait_with_output().expect("a child");
        if output.status.success() {
            return Ok(());
        }
        let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        Err(status["message"].as_str().unwrap_or("no response").to_owned())
    }
}
