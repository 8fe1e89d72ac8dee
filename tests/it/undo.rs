//! `holdfast undo`, and the options of the tools that are used with it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::process::{Command, Stdio};

use bytes::Bytes;
use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::retry;
use holdfast_tests::etcdctl::etcdctl;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::Product;
use holdfast_tests::offline_tool::{CommandOutput, command, run};
use holdfast_tests::ports::free_port;
use holdfast_tests::random::{self, Choices};
use holdfast_tests::test_both_products;
use holdfast_tests::tools::{EtcdVersion, etcd_program};
use prerequisites::{available, require};
use serde_json::{Value, json};

use crate::configuration::Server;
use crate::history::{PRODUCTS, delete, run_tool, without_times};

const ONE_MEMBER: Fixture = PRODUCTION.single_member("the tool selects the keys, on any number of members");

async fn content(client: &Client) -> BTreeMap<Bytes, Bytes> {
    client
        .all_keys()
        .await
        .kvs
        .into_iter()
        .map(|pair| (pair.key, pair.value))
        .collect()
}

async fn keys(client: &Client) -> Vec<Bytes> {
    content(client).await.into_keys().collect()
}

/// Puts a key and returns the revision of the put.
async fn put(client: &Client, key: &str, value: &str) -> i64 {
    let response = client.put(key.to_owned(), value.to_owned()).await;
    response.expect("a put").header.expect("a header").revision
}

async fn delete_all(client: &Client) {
    client.delete("/", "0").await.expect("a delete");
}

fn json(result: &CommandOutput) -> Value {
    serde_json::from_str(&result.clone().success()).expect("JSON")
}

/// Runs the command at the end of a plan, split into words by a shell.
fn run_suggested_command(plan: &str) -> CommandOutput {
    let line = plan.lines().last().expect("a command");
    let script = format!(r"printf '%s\n' {line}");
    let words = Command::new("sh").args(["-c", &script]).output();
    let words = String::from_utf8(words.expect("a shell").stdout).expect("UTF-8");
    run(words.lines().skip(1))
}

/// The output on a terminal up to `end`.
pub(crate) fn read_until(terminal: &mut File, end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        let mut byte = [0];
        let read = terminal.read_exact(&mut byte);
        assert!(read.is_ok(), "no {end:?} in {text}");
        text.push(byte[0].into());
    }
    text
}

/// After arbitrary writes, undo restores the keys of any earlier revision.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn undo_restores_any_revision() {
    let mut rng = random::generator(random::seed(20_261_221));
    for product in available(PRODUCTS) {
        let member = PRODUCTION.start(product).await;
        let client = member.client();
        let mut past = vec![(1, content(&client).await)];
        for _ in 0..6 {
            for _ in 0..150 {
                let key = format!("k/{:03}", rng.u64(..300));
                if rng.one_in(3) {
                    delete(&client, &key).await;
                } else {
                    let value = format!("{}", rng.u64(..1_000));
                    client.put(key, value).await.expect("a put");
                }
            }
            let revision = client.all_keys().await.header.expect("a header").revision;
            past.push((revision, content(&client).await));
        }
        let last = past.last().expect("some").1.clone();
        for _ in 0..4 {
            let (revision, then) = rng.pick(&past);
            let revision = revision.to_string();
            let undo = ["undo", "k/", "--prefix", "--to-revision", &revision];
            let before = content(&client).await;
            if before.is_empty() && then.is_empty() {
                run_tool(&member, &undo).failure(2);
                continue;
            }
            let output = run_tool(&member, &undo).success();
            assert_eq!(content(&client).await, before, "a plan changes nothing: {output}");
            let output = run_tool(&member, &[&undo[..], &["--yes"]].concat()).success();
            assert_eq!(content(&client).await, then, "{product:?} at {revision}: {output}");
        }
        assert!(!last.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_plan_lists_keys_totals_and_command_with_plan_revision() {
    let member = PRODUCTION
        .plaintext("the printed command would have the paths of the certificates")
        .start(Product::subject())
        .await;
    let client = member.client();
    put(&client, "/changed", "old").await;
    put(&client, "/deleted", "gone").await;
    put(&client, "/changed", "new").await;
    delete(&client, "/deleted").await;
    put(&client, "/added", "").await;
    put(&client, "/it's", "").await;
    let undo = ["undo", "", "--prefix", "--to-revision=3", "--exclude=/it'"];
    let expected = format!(
        "Back to revision 3; planned at revision 7\n\
         delete   /added  (written TIME)\n\
         change   /changed  old  (written TIME)\n\
         restore  /deleted  gone  (deleted TIME)\n\
         Total: 1 to restore, 1 to change, 1 to delete, 1 excluded\n\
         To bring back the deleted keys and leave the existing ones as they are, add --only-deleted.\n\
         Nothing was written. To execute this plan, run:\n\
         holdfast undo '' --prefix --to-revision 3 --exclude \"/it'\" --endpoints {} --plan-revision 7 --yes\n",
        member.endpoint()
    );
    assert_eq!(without_times(&run_tool(&member, &undo).success()), expected);
    let plan = json(&run_tool(&member, &[&undo[..], &["-w", "json"]].concat()));
    assert_eq!(plan["executed"], false);
    let restore =
        json!({"key": "L2RlbGV0ZWQ=", "action": "restore", "value": "Z29uZQ==", "lease": 0, "state": "pending"});
    assert_eq!(plan["keys"][2], restore);
    let diff = ["diff", "/", "--since-revision=3", "-w", "json"];
    let change = &json(&run_tool(&member, &diff))["changes"][1];
    assert_eq!(change["old"]["value"], "b2xk");
    assert_eq!(change["new"]["value"], "bmV3");

    for (arguments, code, expected) in [
        ("/a --to-revision=0", 2, "the first revision is 1"),
        ("/a --to-revision=99", 1, "future revision"),
        ("/a --to-revision=3 --plan-revision=99", 1, "future revision"),
        ("/a --to-revision=3 --plan-revision=2", 2, "is before"),
        ("/ --to-revision=3 --yes", 2, "add --prefix"),
        ("/x --to-revision=3", 2, "the key /x does not exist, and did not"),
        ("/x --prefix --to-revision=3", 2, "no key has the prefix /x, and none"),
        ("--namespace=x --to-revision=3", 2, "the namespace x had no key"),
        ("--namespace=x/y --to-revision=3", 2, "only lowercase letters"),
    ] {
        let arguments: Vec<_> = ["undo"].into_iter().chain(arguments.split(' ')).collect();
        let error = run_tool(&member, &arguments).failure(code);
        assert_contains(&error, expected);
    }
    // As in etcdctl, --endpoints can be repeated.
    run_suggested_command(&format!("{} --endpoints {}", expected.trim(), member.endpoint())).success();
    assert_eq!(keys(&client).await, ["/changed", "/deleted", "/it's"]);
    let diff = run_tool(&member, &["diff", "/d", "--since-revision=3"]).success();
    assert!(diff.starts_with("0 keys differ"), "{diff}");
    let plan = run_tool(&member, &["undo", "/d", "--prefix", "--to-revision=3"]).success();
    assert_contains(&plan, "the keys are unchanged");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_skips_writes_made_after_the_preview_and_is_idempotent() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let client = member.client();
    for key in ["/a", "/b", "/c", "/d"] {
        put(&client, key, "good").await;
    }
    for key in ["/a", "/b", "/c"] {
        delete(&client, key).await;
    }
    let plan = run_tool(&member, &["undo", "/", "--prefix", "--to-revision=5"]).success();
    for key in ["/b", "/c", "/d", "/e"] {
        put(&client, key, "later").await;
    }
    delete(&client, "/c").await;
    for _ in 0..2 {
        let result = run_suggested_command(&plan);
        assert_eq!(result.code, 1, "{result:?}");
        for line in [
            "skip     /e  (written after the plan)\n",
            "not undone: /b  (written after the plan)\nnot undone: /c ",
            "Undone: 1 of 3 keys",
        ] {
            assert!(result.stdout.contains(line), "{result:?}");
        }
        let values = [("/a", "good"), ("/b", "later"), ("/d", "later"), ("/e", "later")]
            .map(|(key, value)| (key.into(), value.into()));
        assert_eq!(content(&client).await, values.into());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_never_restores_a_leased_key_without_its_lease() {
    let member = PRODUCTION.start(Product::subject()).await;
    let client = member.client();
    for (id, key) in [(7, "/ended"), (8, "/living")] {
        client.grant_lease(id, 1_000).await.expect("a lease");
        client.put_with_lease(key, "", id).await.expect("a put");
    }
    client.revoke_lease(7).await.expect("revoked");
    delete(&client, "/living").await;
    let undo = ["undo", "/", "--prefix", "--to-revision=3", "--yes"];
    let output = run_tool(&member, &undo).success();
    assert_contains(&output, "skip     /living  (it had or");
    assert!(keys(&client).await.is_empty());
    let output = run_tool(&member, &[&undo[..], &["--include-leased"]].concat()).success();
    assert_contains(&output, "skip     /ended  (its lease has");
    let pairs = client.all_keys().await.kvs;
    let leases: Vec<_> = pairs.iter().map(|pair| pair.lease).collect();
    assert_eq!(leases, [8]);
}

async fn undo_respects_request_limits_and_skips_a_concurrently_written_key(product: Product) {
    let flags = ["--max-txn-ops=7", "--max-request-bytes=4000"];
    let member = PRODUCTION.start_with(product, &flags).await;
    let client = member.client();
    for number in 0..40 {
        put(&client, &format!("/k{number:02}"), &"v".repeat(number * 40)).await;
    }
    // The largest value that a put accepts, minus one byte for a longer request ID.
    let mut size = 4_000;
    while client.put("/large", vec![b'v'; size]).await.is_err() {
        size -= 1;
    }
    let revision = put(&client, "/large", &"v".repeat(size - 1)).await;
    let expected = content(&client).await;
    delete_all(&client).await;
    put(&client, "/k20-busy", "").await;
    let (endpoint, to) = (member.endpoint(), format!("--to-revision={revision}"));
    let mut undo = command(["undo", "/", "--prefix", "--yes", &to, "--endpoints", &endpoint]);
    let undo = tokio::task::spawn_blocking(move || undo.output());
    while !undo.is_finished() {
        put(&client, "/k20-busy", "").await;
    }
    let output = undo.await.expect("no panic").expect("it can be run");
    delete(&client, "/k20-busy").await;
    assert!(content(&client).await == expected, "{product:?} {output:?}");
    let is_skipped = String::from_utf8_lossy(&output.stdout).contains("not undone: /k20-busy");
    assert_eq!(output.status.code(), Some(is_skipped.into()), "{output:?}");
}
test_both_products!(
    undo_respects_request_limits_and_skips_a_concurrently_written_key,
    EtcdVersion::V3_7
);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_that_would_exceed_the_quota_is_refused() {
    let flags = ["--quota-backend-bytes=3000000"];
    let member = PRODUCTION.start_with(Product::Holdfast, &flags).await;
    let client = member.client();
    for number in 0..18 {
        put(&client, &format!("/{number}"), &"v".repeat(100_000)).await;
    }
    delete_all(&client).await;
    while client.status().await.db_size_in_use < 1_800_000 {
        tokio::task::yield_now().await;
    }
    let undo = ["undo", "/", "--prefix", "--to-revision=19", "--yes"];
    let result = run_tool(&member, &undo);
    assert_eq!(result.code, 1, "{result:?}");
    assert!(result.stderr.contains("of its quota of 2.9 MiB"), "{result:?}");
    assert!(keys(&client).await.is_empty());
    run_tool(
        &member,
        &[&undo[..], &["--exclude=/1", "--exclude=/2", "--exclude=/3"]].concat(),
    )
    .success();
    assert_eq!(keys(&client).await.len(), 7);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_of_deleted_keys_keeps_later_writes() {
    let member = PRODUCTION.start(Product::subject()).await;
    let client = member.client();
    put(&client, "/lost", "old").await;
    let before = put(&client, "/rewritten", "old").await;
    delete_all(&client).await;
    put(&client, "/rewritten", "new").await;
    put(&client, "/added", "new").await;
    let target = format!("--to-revision={before}");
    let plan = run_tool(&member, &["undo", "/", "--prefix", &target, "--only-deleted"]).success();
    assert_contains(&plan, "Total: 1 to restore, 0 to change, 0 to delete, 2 excluded\n");
    put(&client, "/added", "newer").await;
    let result = run_suggested_command(&plan).success();
    assert!(!result.contains("/added"), "{result}");
    let expected = [("/added", "newer"), ("/lost", "old"), ("/rewritten", "new")];
    assert_eq!(
        content(&client).await,
        expected.map(|(key, value)| (key.into(), value.into())).into()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_restores_compacted_keys_from_a_snapshot() {
    let member = PRODUCTION.start(Product::subject()).await;
    let client = member.client();
    put(&client, "/a/1", "good").await;
    put(&client, "/b", "old").await;
    let file = member.dir().sibling_path("my backup.db");
    let file = file.to_str().expect("UTF-8");
    run_tool(&member, &["snapshot", "save", file]).success();
    delete_all(&client).await;
    let revision = put(&client, "/a/2", "bad").await;
    client.compact(revision).await.expect("compacted");
    let error = run_tool(&member, &["undo", "/a/1", "--to-revision=3"]).failure(1);
    assert_contains(&error, "`provision backup undo`");

    let undo = ["undo", "/a/", "--prefix", "--from-snapshot", file];
    let hidden = ["--snapshot-time=86400", "--repeat-command=provision x"];
    let plan = run_tool(&member, &[&undo[..], &hidden].concat()).success();
    assert!(plan.starts_with("Back to 1970-01-02T00:00:00Z ("), "{plan}");
    assert!(plan.ends_with("\nprovision x --plan-revision 5 --yes\n"), "{plan}");
    run_suggested_command(&run_tool(&member, &undo).success()).success();
    assert_eq!(content(&client).await, [("/a/1".into(), "good".into())].into());

    let mut bytes = std::fs::read(file).expect("the snapshot");
    bytes[10_000] ^= 1;
    std::fs::write(file, bytes).expect("written");
    let error = run_tool(&member, &undo).failure(3);
    assert_contains(&error, "is damaged");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_reads_an_earlier_revision_of_a_snapshot() {
    let member = ONE_MEMBER.start(Product::subject()).await;
    let client = member.client();
    put(&client, "/a", "old").await;
    let good = put(&client, "/a", "good").await;
    client.compact(good).await.expect("compacted");
    delete_all(&client).await;
    let file = member.dir().sibling_path("incident.db");
    let file = file.to_str().expect("UTF-8");
    run_tool(&member, &["snapshot", "save", file]).success();
    client.compact(put(&client, "/b", "").await).await.expect("compacted");

    let undo = |flags: &[&str]| run_tool(&member, &[&["undo", "/a", "--from-snapshot", file], flags].concat());
    assert_contains(&undo(&[]).failure(2), "--to-revision reads the snapshot");
    for outside in ["--to-revision=2", "--to-revision=5"] {
        assert_contains(&undo(&[outside]).failure(2), "has the revisions from 3 to 4");
    }
    assert_contains(&undo(&["--to=1m"]).failure(2), "cannot be used with");
    run_suggested_command(&undo(&["--to-revision=3"]).success()).success();
    assert_eq!(content(&client).await[&b"/a"[..]], "good");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_of_a_namespace_writes_only_its_objects_and_warns_of_the_controllers() {
    let member = ONE_MEMBER.start(Product::subject()).await;
    let client = member.client();
    let own = [
        "namespaces/shop",
        "replicasets/shop/web",
        "pods/shop/web",
        "services/specs/shop/web",
        "example.com/widgets/shop/web",
    ];
    // The first page of the scan has only objects of another namespace.
    let first_page = (0..110).map(|number| format!("configmaps/other/{number}"));
    let others = ["example.com/gadgets/shop", "nodes/shop", "pods/shop-2/web"];
    let mut before = 0;
    for key in first_page.chain(others.into_iter().chain(own).map(str::to_owned)) {
        before = put(&client, &format!("/registry/{key}"), "object").await;
    }
    delete_all(&client).await;

    let target = format!("--to-revision={before}");
    let plan = run_tool(&member, &["undo", "--namespace=shop", &target]).success();
    assert_contains(&plan, "Stop kube-controller-manager");
    run_suggested_command(&plan).success();
    let mut expected = own.map(|key| format!("/registry/{key}"));
    expected.sort();
    assert_eq!(keys(&client).await, expected);

    let plan = json(&run_tool(&member, &["undo", "/", "--prefix", &target, "-w", "json"]));
    assert_contains(plan["warning"].as_str().expect("a warning"), "kube-controller-manager");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_of_a_namespace_never_leaves_it_terminating_or_missing() {
    // An object whose `metadata.deletionTimestamp` is 60.
    const TERMINATING: &str = "k8s\0\x12\x06\x0a\x04\x4a\x02\x08\x3c";
    let member = ONE_MEMBER.start(Product::subject()).await;
    let client = member.client();
    put(&client, "/own/namespaces/shop", "active").await;
    let active = put(&client, "/own/pods/shop/web", "pod").await;
    let deleted = put(&client, "/own/namespaces/shop", TERMINATING).await;
    delete(&client, "/own/pods/shop/web").await;

    let undo = |revision: i64, flag| {
        let target = format!("--to-revision={revision}");
        run_tool(&member, &["undo", "/own", "--namespace=shop", &target, flag])
    };
    assert_contains(&undo(1, "--yes").failure(2), "had no key at revision 1;");
    assert_contains(&undo(deleted, "--yes").failure(2), "before 1970-01-01T00:01:00Z");
    assert_contains(&undo(active, "--only-deleted").failure(2), "would stay Terminating");
    assert_contains(&undo(active, "--yes").success(), "Undone: 2 of 2 keys");
}

/// The leader, to which the tool is connected, dies while the tool waits for the confirmation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn interactive_undo_survives_leader_change_during_prompt() {
    require!(EtcdVersion::V3_7);
    let mut cluster = PRODUCTION
        .without_auth("the test enables it with a password")
        .cluster(&[Product::Holdfast; 3], &["--bcrypt-cost=4"])
        .await;
    let leader = cluster.leader_index().await;
    let endpoints = [0, 1, 2].map(|n| cluster.members[(leader + n) % 3].endpoint());
    let ctl = |line: &str| etcdctl(EtcdVersion::V3_7, &endpoints[1], line.split(' '));
    for line in [
        "put /a good",
        "put /b good",
        "del / --prefix",
        "user add root:sesame",
        "user grant-role root root",
        "auth enable",
    ] {
        ctl(line);
    }
    let all = endpoints.join(",");
    let undo = ["undo", "/", "--prefix", "--to-revision=3", "--endpoints", &all];
    let plan = run([&undo[..], &["--user=root:sesame"]].concat()).success();
    assert!(plan.ends_with(" --user root --plan-revision 4 --yes\n"), "{plan}");

    let pty = nix::pty::openpty(None, None).expect("a terminal");
    let stream = || pty.slave.try_clone().expect("a descriptor");
    let child = command(undo)
        .arg("--user=root")
        .stdin(stream())
        .stdout(stream())
        .stderr(stream())
        .spawn();
    let mut child = Server(child.expect("it can be run"));
    drop(pty.slave);
    let mut terminal = File::from(pty.master);
    read_until(&mut terminal, "Password of root: ");
    terminal.write_all(b"sesame\n").expect("typed");
    let plan = read_until(&mut terminal, "[y/N] ");
    assert!(!plan.contains("sesame"), "{plan}");
    ctl("--user=root:sesame put /b later");
    cluster.members[leader].kill_process();
    terminal.write_all(b"y\n").expect("typed");
    read_until(&mut terminal, "Undone: 1 of 2 keys");
    assert_eq!(child.0.wait().expect("it ends").code(), Some(1));
    let values = ctl("--user=root:sesame get / --prefix");
    assert_eq!(values.trim(), "/a\ngood\n/b\nlater");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn history_honours_limit_flags_and_works_through_grpc_proxy() {
    require!(EtcdVersion::V3_7);
    let member = PRODUCTION
        .plaintext("etcd's proxy does not pass on the user of a certificate")
        .start(Product::Holdfast)
        .await;
    let client = member.client();
    for (key, value) in [("/a/1", "x"), ("/a/1", "y"), ("/a/1", "z"), ("/b", "")] {
        put(&client, key, value).await;
    }
    delete(&client, "/a/1").await;
    put(&client, "/b", "").await;
    let history = |flag| without_times(&run_tool(&member, &["history", "/a/1", flag]).success());
    let newest = "revision 6  TIME  deleted\nrevision 4  TIME  version 3  z\n";
    assert_eq!(history("--limit=2"), format!("{newest}2 older changes not shown\n"));
    assert_eq!(
        history("--since-revision=3"),
        format!("{newest}2 changes after revision 3\n")
    );
    let hint = run_tool(&member, &["history", "/a"]).stderr;
    assert_contains(&hint, "add --prefix");

    let address = format!("127.0.0.1:{}", free_port());
    let proxy = Command::new(etcd_program(EtcdVersion::V3_7, "etcd"))
        .args(["grpc-proxy", "start", "--endpoints", &member.endpoint()])
        .args([
            "--listen-addr",
            &address,
            "--advertise-client-url",
            &address,
            "--data-dir",
        ])
        .arg(member.dir().sibling_path("proxy"))
        .stderr(Stdio::null())
        .spawn();
    let _proxy = Server(proxy.expect("the proxy starts"));
    let through_proxy = Client::new(&format!("http://{address}"));
    retry(async || through_proxy.try_status().await).await;
    let history = run(["history", "/a/1", "-w", "json", "--endpoints", &address]);
    let changes = &json(&history)["changes"];
    assert_eq!(changes.as_array().map(Vec::len), Some(4), "{changes}");
}

#[test]
fn etcdctl_subcommands_fail_with_a_hint() {
    for (word, expected) in [("elect", "`etcdctl elect`"), ("endpoint", "status|health|hashkv")] {
        let error = run([word, "key"]).failure(2);
        assert_contains(&error, expected);
    }
    assert_eq!(run(["version"]).success(), run(["--version"]).success());
    assert_eq!(run(["help"]).success(), run(["--help"]).success());
    assert!(run(["help", "undo"]).success().contains("--plan-revision"));
}

#[test]
fn time_without_a_zone_is_refused_outside_utc() {
    let mut undo = command(["undo", "/a", "--to", "2025-01-15 14:03:10"]);
    let output = undo.env("TZ", "CET-1").output().expect("it can be run");
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{error}");
    assert_contains(&error, "2025-01-15T14:03:10+01:00");
}
