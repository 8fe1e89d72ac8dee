//! Published clients: etcdctl from Debian, the Python clients from PyPI, and the Node client from npm.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use holdfast_tests::cluster::retry;
use holdfast_tests::etcdctl::{EtcdctlProcess, etcdctl};
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product, both_products};
use holdfast_tests::tools::{EtcdVersion, checkout, etcd_program};
use prerequisites::{Need, require};

const FIXTURE: Fixture = PRODUCTION
    .single_member("the output of both products is compared")
    .plaintext("the clients' test programs take no certificates");

/// Runs etcdctl and returns its output, whether it succeeds or not.
fn run_etcdctl(version: EtcdVersion, endpoint: &str, line: &str, input: &str) -> String {
    let mut child = Command::new(etcd_program(version, "etcdctl"))
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", endpoint])
        // Use long timeouts, so that a loaded machine does not change the output.
        .args(["--dial-timeout=60s", "--command-timeout=60s"])
        .args(line.split(' '))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("etcdctl can be run");
    use std::io::Write;
    let mut pipe = child.stdin.take().expect("a pipe");
    pipe.write_all(input.as_bytes()).expect("etcdctl reads");
    drop(pipe);
    let output = child.wait_with_output().expect("etcdctl ends");
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    // Lines of etcdctl's own log contain times and memory addresses, so they are filtered out.
    let lines = text.split_inclusive('\n');
    lines.filter(|line| !line.starts_with("{\"level\"")).collect()
}

/// Replaces the values that always differ between two servers' outputs: ids, addresses, sizes and times.
fn normalize(text: &str, endpoint: &str) -> String {
    let mut plain = text.replace(endpoint, "ENDPOINT");
    for times in ["took = ", "took: ", "]. took "] {
        while let Some(at) = plain.find(times) {
            let end = plain[at + times.len()..].find(['\n', '"']).unwrap_or(0) + at + times.len();
            plain.replace_range(at..end, "took");
        }
    }
    while let Some(at) = plain.find("127.0.0.1:") {
        let digits = plain[at + 10..].chars().take_while(char::is_ascii_digit).count();
        plain.replace_range(at..at + 10 + digits, "ADDRESS");
    }
    // Numbers of more than five digits are ids; smaller ones are counts.
    let mut shown = String::new();
    for word in plain.split_inclusive(|c: char| !c.is_ascii_alphanumeric()) {
        let letters = word.trim_end_matches(|c: char| !c.is_ascii_alphanumeric());
        let is_id = letters.len() > 8 && letters.chars().all(|c| c.is_ascii_hexdigit());
        if is_id {
            // etcdctl prints the leading zeros of an id as spaces.
            shown.truncate(shown.trim_end_matches(' ').len());
            shown.push_str(" ID ");
        } else {
            shown.push_str(word);
        }
    }
    let lines = shown.split_inclusive('\n');
    lines.map(sort_members).collect()
}

/// Sorts the members: they are listed by id, which depends on the time of their creation.
fn sort_members(line: &str) -> String {
    let Some(list) = line.strip_prefix("ETCD_INITIAL_CLUSTER=\"") else {
        return line.to_owned();
    };
    let mut members: Vec<&str> = list.trim_end().trim_end_matches('"').split(',').collect();
    members.sort_unstable();
    format!("members {members:?}\n")
}

#[test]
fn leading_zeros_of_ids_do_not_change_the_normalized_output() {
    let added = |id: u64| normalize(&format!("Member {id:16x} added to cluster {id:16x}\n"), "127.0.0.1:1");
    for zeros in 1..=4 {
        assert_eq!(added(u64::MAX >> (4 * zeros)), added(u64::MAX), "{zeros} zeros");
    }
}

/// Runs every command of etcdctl against etcd and against the server under test, and compares the output.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn etcdctl_output_matches_etcd() {
    require!(EtcdVersion::V3_4, EtcdVersion::reference());
    for version in [EtcdVersion::reference(), EtcdVersion::V3_4] {
        let cheap = ["--bcrypt-cost", "4"];
        let ours = FIXTURE.start_with(Product::subject(), &cheap).await;
        let theirs = Product::reference();
        let theirs = FIXTURE.start_with(theirs, &cheap).await;
        let lines = [
            "put a 1",
            "put a 2 --prev-kv",
            "put b",
            "get a",
            "get a -w json",
            "get a b --keys-only",
            "get a --prefix --count-only -w fields",
            "get a --rev 2 --print-value-only",
            "get a --rev 999",
            "get --from-key a --limit 1 --sort-by version --order descend",
            "txn",
            "lease grant 100 -w fields",
            "lease list",
            "lease timetolive 1234",
            "lease revoke 1234",
            "lease keep-alive --once 1234",
            "put c 1 --lease 1234",
            "del a --prev-kv",
            "del --prefix a",
            "compaction 2",
            "compaction 2",
            "compaction 4 --physical",
            "alarm list",
            "alarm disarm",
            "defrag",
            "endpoint health",
            "endpoint hashkv",
            "member list -w fields",
            "member add two --learner --peer-urls http://127.0.0.1:1",
            "member promote 1234",
            "member remove 1234",
            "member update 1234 --peer-urls http://127.0.0.1:2",
            "move-leader 1234",
            "user add root:pw",
            "user add u --no-password",
            "user list",
            "user get u --detail",
            "user passwd u --interactive=false",
            "role add r",
            "role list",
            "role grant-permission r readwrite a b",
            "role grant-permission r read c --prefix",
            "role grant-permission r write d --from-key",
            "role get r",
            "role revoke-permission r a b",
            "user grant-role u r",
            "user revoke-role u r",
            "user grant-role root root",
            "auth enable",
            "get a",
            "--user root:pw get b",
            "--user root:wrong get b",
            "--user root:pw role delete r",
            "--user root:pw user delete u",
            "--user root:pw auth disable",
            "get b",
        ];
        for line in lines {
            let input = match line.split(' ').next() {
                Some("txn") => "value(\"a\") = \"2\"\n\nput a 3\nget a\n\ndel a\n\n",
                Some("user") => "newpw\n",
                _ => "from standard input",
            };
            let output = |member: &Member| {
                let endpoint = member.endpoint();
                normalize(&run_etcdctl(version, &endpoint, line, input), &endpoint)
            };
            assert_eq!(output(&ours), output(&theirs), "etcdctl {version:?}: {line}");
        }
    }
}

/// The commands that keep running: watch, lock, elect, make-mirror, snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn etcdctl_long_running_commands_work() {
    require!(EtcdVersion::V3_4, EtcdVersion::reference());
    let member = FIXTURE.start(Product::subject()).await;
    let other = FIXTURE.start(Product::reference()).await;
    let endpoint = member.endpoint();
    for version in [EtcdVersion::reference(), EtcdVersion::V3_4] {
        let start = |arguments: &[&str]| EtcdctlProcess::etcdctl(version, &endpoint, arguments.iter().copied());
        // A killed candidate remains the leader until its lease expires, so each version has its own names.
        let election = format!("{version:?}");
        let key = format!("m/{election}");
        let mut watch = start(&["watch", &key, "--rev=1"]);
        let mut elect = start(&["elect", &election, "me"]);
        let _mirror = start(&["make-mirror", &other.endpoint(), "--prefix", "m/"]);
        let locked = etcdctl(version, &endpoint, ["lock", "l", "echo", "held"]);
        assert_eq!(locked.trim(), "held", "{version:?}");
        for value in ["mirrored", "again"] {
            etcdctl(version, &endpoint, ["del", &key]);
            etcdctl(version, &endpoint, ["put", &key, value]);
            retry(async || {
                let found = other.client().value_of(&key).await;
                found
                    .filter(|found| found == value)
                    .ok_or(tonic::Status::not_found(value))
            })
            .await;
        }
        for line in ["PUT", &key, "mirrored", "DELETE", &key, "", "PUT", &key, "again"] {
            assert_eq!(watch.line(), line, "{version:?}");
        }
        assert!(elect.line().starts_with(&election));
        assert_eq!(elect.line(), "me");
    }
}

/// Runs a program from `tests/clients`, which prints `ok` at its end.
async fn run_client_script(program: PathBuf, name: &str) {
    for product in both_products() {
        let member = FIXTURE.start(product).await;
        let output = Command::new(&program)
            .arg(checkout().join("tests/clients").join(name))
            .arg(member.endpoint())
            .env("NODE_PATH", checkout().join("target/clients/node/node_modules"))
            .output()
            .expect("the client can be run");
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{product:?}: {printed}{errors}");
        assert!(printed.ends_with("ok\n"), "{product:?}: {printed}{errors}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn python_client_works() {
    require!(Need::Clients);
    run_client_script(checkout().join("target/clients/python/bin/python"), "client.py").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn python_gateway_client_works() {
    require!(Need::Clients);
    run_client_script(checkout().join("target/clients/python/bin/python"), "gateway_client.py").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn node_client_works() {
    require!(Need::Clients, "node");
    run_client_script(PathBuf::from("node"), "client.js").await;
}

/// [HT-17]: Prometheus' own tool accepts the metrics.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs promtool"]
async fn promtool_accepts_the_metrics() {
    require!("promtool");
    let member = FIXTURE.start(Product::subject()).await;
    member.client().put("a", "1").await.expect("a put");
    let page = holdfast_tests::http::request("GET", &member.endpoint(), "/metrics").body;
    let mut child = Command::new("promtool")
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("promtool can be run");
    use std::io::Write;
    let mut pipe = child.stdin.take().expect("a pipe");
    pipe.write_all(page.as_bytes()).expect("promtool reads");
    drop(pipe);
    let output = child.wait_with_output().expect("promtool ends");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    // Some of etcd's metric names violate Prometheus' conventions. Holdfast keeps those names, so promtool's complaints
    // about them are ignored.
    let errors: Vec<&str> = printed
        .lines()
        .filter(|line| !line.contains("should not have") && !line.contains("should have"))
        .filter(|line| !line.contains("use base unit"))
        .filter(|line| !line.contains("metric names should not contain"))
        .collect();
    assert!(errors.is_empty(), "{errors:#?}");
}
