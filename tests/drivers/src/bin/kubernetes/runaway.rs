//! Three runaways fill the store in turn, while a node, its Lease and a second application write steadily.

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use holdfast_tests::cluster::{Cluster, retry};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::ports::free_port;
use serde_json::{Value, json};
use tokio::time::{Instant, MissedTickBehavior};

use super::{PLAINTEXT, SHORT_COMPACTION, TOKEN, programs, start_server};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const NAMESPACES: &str = "/api/v1/namespaces";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const NODES: &str = "/api/v1/nodes";
/// With updates of 100 kB, the node's history varies between 4 and 8 % of the quota.
const TICK: Duration = Duration::from_millis(200);
/// Each runaway continues for four of the API server's compactions after its first refusal.
const TICKS_AFTER_REFUSAL: usize = 100;
const TICKS_MAX: usize = 1000;
/// Twelve of the API server's compactions.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
enum Runaway {
    OneNamespace,
    ChangingNamespaces,
    HotLoop,
}

impl Runaway {
    /// The client ignores errors, as a controller does.
    fn write(self, api: &ApiServer, number: usize) -> Result<(), String> {
        match self {
            Runaway::OneNamespace => api.call("POST", CONFIG_MAPS, &large_config_map()),
            Runaway::ChangingNamespaces => {
                let namespace = format!("ci-{}", number / 3);
                if number.is_multiple_of(3) {
                    api.call("POST", NAMESPACES, &named(&namespace))?;
                }
                api.call(
                    "POST",
                    &format!("{NAMESPACES}/{namespace}/configmaps"),
                    &large_config_map(),
                )
            }
            Runaway::HotLoop => (0..3).try_for_each(|round| {
                let text = format!("{number:04}{round}").repeat(80_000);
                api.call(
                    "PATCH",
                    &format!("{SECRETS}/hot"),
                    &json!({ "stringData": { "text": text } }),
                )
            }),
        }
    }
}

fn named(name: &str) -> Value {
    json!({ "metadata": { "name": name } })
}

fn large_config_map() -> Value {
    json!({ "metadata": { "generateName": "report-" }, "data": { "text": "x".repeat(400_000) } })
}

/// Returns whether only the runaways were refused, and only until their objects were deleted.
#[expect(clippy::print_stdout, reason = "a program that reports")]
pub(crate) async fn run(release: &str) -> bool {
    let flags = ["--quota-backend-bytes=67108864", "--quota-guard"];
    let mut cluster = PLAINTEXT.cluster(&[Product::Holdfast; 3], &flags).await;
    let urls: Vec<String> = cluster.members.iter().map(Member::url).collect();
    let dir = tempfile::tempdir().expect("a temporary directory");
    let api = ApiServer { port: free_port() };
    let start = || {
        start_server(
            &programs(release),
            dir.path(),
            &urls.join(","),
            api.port,
            SHORT_COMPACTION,
        )
    };

    let server = start();
    for (collection, name) in [(LEASES, "node"), (NODES, "node"), (SECRETS, "hot")] {
        wait_for(|| api.call("POST", collection, &named(name)))
            .await
            .expect("the API server starts");
    }

    // Nothing is deleted in between, so each runaway finds less space than the one before.
    let mut results = Vec::new();
    for (member, runaway) in [Runaway::OneNamespace, Runaway::ChangingNamespaces, Runaway::HotLoop]
        .into_iter()
        .enumerate()
    {
        results.push((
            format!("write beside {runaway:?}"),
            write_beside(runaway, &api, &cluster).await,
        ));
        cluster.members[member].restart().await;
    }

    drop(server);
    let _server = start();
    let steps = [
        (
            "start the API server",
            wait_for(|| api.call("PATCH", &format!("{LEASES}/node"), &json!({}))).await,
        ),
        ("delete the ConfigMaps", api.call("DELETE", CONFIG_MAPS, &json!({}))),
        (
            "create one within a minute",
            wait_for(|| Runaway::OneNamespace.write(&api, 0)).await,
        ),
    ];
    results.extend(steps.map(|(step, result)| (step.to_owned(), result)));

    // Nothing clears an alarm here, so none was ever raised.
    cluster.assert_no_alarm().await;
    for (step, result) in &results {
        println!("  {step}: {}", result.as_ref().err().map_or("ok", String::as_str));
    }
    results.iter().all(|(_, result)| result.is_ok())
}

/// Fails if a steady write fails, or if the runaway is never refused.
#[expect(clippy::print_stdout, reason = "a program that reports")]
async fn write_beside(runaway: Runaway, api: &ApiServer, cluster: &Cluster) -> Result<(), String> {
    let application = cluster.members[0].client();
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut first_refusal = None;
    retry(async || application.put("/application/state", "").await).await;

    for number in 0..TICKS_MAX {
        ticks.tick().await;
        let annotated =
            |count| json!({ "metadata": { "annotations": { "status": format!("{number:05}").repeat(count) } } });
        api.call("PATCH", &format!("{NODES}/node"), &annotated(20_000))
            .map_err(|error| format!("the node: {error}"))?;
        api.call("PATCH", &format!("{LEASES}/node"), &annotated(1))
            .map_err(|error| format!("the Lease: {error}"))?;
        for key in [
            "/application/state".to_owned(),
            format!("/application/{runaway:?}/{number}"),
        ] {
            application
                .put(key, "value")
                .await
                .map_err(|status| format!("the application: {status}"))?;
        }

        let is_refused = runaway
            .write(api, number)
            .is_err_and(|error| error.contains("database space exceeded"));
        if is_refused && first_refusal.is_none() {
            first_refusal = Some(number);
            let status = application.status().await;
            println!(
                "  {runaway:?} is refused at {} %",
                100 * status.db_size_in_use / status.db_size_quota
            );
        }
        if first_refusal.is_some_and(|first| number >= first + TICKS_AFTER_REFUSAL) {
            return Ok(());
        }
    }
    Err("the runaway was not refused".to_owned())
}

/// Waits until the API server on this port has finished its start.
pub(crate) async fn wait_until_ready(port: u16) {
    let api = ApiServer { port };
    let ready = wait_for(|| api.call("GET", "/readyz", &Value::Null)).await;
    ready.expect("the API server starts");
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
