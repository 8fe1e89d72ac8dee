//! Tests of `holdfast history` and `holdfast du`, against Holdfast and etcd.

use std::time::Duration;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::retry;
use holdfast_tests::etcdctl::etcdctl;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::offline_tool::{CommandOutput, run};
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::{requests, test_both_products};
use prerequisites::{available, require};
use proto::etcdserverpb::RangeResponse;
use serde_json::Value;

pub(super) const PRODUCTS: [Product; 2] = [Product::Holdfast, Product::Etcd(EtcdVersion::V3_7)];

pub(super) fn run_tool(member: &Member, arguments: &[&str]) -> CommandOutput {
    let endpoint = member.endpoint();
    run([arguments, &["--endpoints", &endpoint]].concat())
}

/// Replaces each timestamp in the output with `TIME`.
pub(super) fn without_times(output: &str) -> String {
    let is_time = |word: &str| word.starts_with("20") && word.len() == "2026-12-20T14:03:10Z".len();
    let word = |word: &str| match word.strip_suffix(')') {
        Some(time) if is_time(time) => "TIME)".to_owned(),
        None if is_time(word) => "TIME".to_owned(),
        _ => word.to_owned(),
    };
    let line = |line: &str| line.split(' ').map(word).collect::<Vec<_>>().join(" ") + "\n";
    output.lines().map(line).collect()
}

pub(super) async fn delete(client: &Client, key: &str) {
    client.delete(key.to_owned(), "").await.expect("a delete");
}

async fn history_lists_all_changes_and_compaction_point(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    client.put("a", "one").await.expect("a put");
    client.put("ab", "other").await.expect("a put");
    client.put("a", "two").await.expect("a put");
    delete(&client, "a").await;
    client.put("a", "three").await.expect("a put");
    let output = run_tool(&member, &["history", "a"]).success();
    let is_time = |word: &str| word.starts_with("20") && word.ends_with('Z');
    let times = output.split_whitespace().filter(|word| is_time(word)).count();
    assert_eq!(times, if product == Product::Holdfast { 4 } else { 0 }, "{output}");
    assert_eq!(output.matches("by root").count(), times, "{output}");
    let without = |line: &str| {
        let words = line.split("  ").filter(|word| !is_time(word) && *word != "by root");
        format!("{}\n", words.collect::<Vec<_>>().join("  "))
    };
    let output: String = output.lines().map(without).collect();
    let expected = "revision 6  version 1  three\n\
                    revision 5  deleted\n\
                    revision 4  version 2  two\n\
                    revision 2  version 1  one\n\
                    end of history: nothing was compacted\n";
    assert_eq!(output, expected, "{product:?}");
    let output = run_tool(&member, &["history", "a", "--prefix"]).success();
    assert_contains(&output, "  ab  version 1  other\n");

    client.compact(5).await.expect("compacted");
    let output = run_tool(&member, &["history", "a", "-w", "json"]).success();
    let output: Value = serde_json::from_str(&output).expect("JSON");
    assert_eq!(output["oldest_revision"], 5, "{output}");
    assert_eq!(output["changes"][0]["value"], "dGhyZWU=", "{output}");
    assert_eq!(output["changes"][0]["deleted"], false, "{output}");
    // The version that was current at the compaction is retained, however old it is.
    let output = run_tool(&member, &["history", "ab"]).success();
    assert!(output.starts_with("revision 3  "), "{output}");
    assert_contains(&output, "  version 1  other\n");
    let error = run_tool(&member, &["undo", "a", "--to-revision", "3"]).failure(1);
    assert_contains(&error, "revision 3 was compacted");
    let error = run_tool(&member, &["history", "a", "--since-revision", "99"]).failure(1);
    assert_contains(&error, "revision 99 is in the future");
    // A key that never existed has a history, too.
    let output = run_tool(&member, &["history", "nothing"]).success();
    assert!(
        output.starts_with("versions replaced before revision 5 were compacted"),
        "{output}"
    );
}
test_both_products!(history_lists_all_changes_and_compaction_point, EtcdVersion::V3_7);

/// Small and large changes alternate, so that the windows in which the tool reads them both shrink and grow.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn history_larger_than_a_window_is_complete_and_newest_first() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let (client, mut revisions) = (member.client(), Vec::new());
    for (count, bytes) in [(20, 10), (25, 1_000_000), (60, 10), (20, 1_000_000), (5, 10)] {
        for number in 0..count {
            let put = client.put(format!("k/{number}"), vec![0; bytes]).await.expect("a put");
            revisions.insert(0, put.header.expect("a header").revision);
            client.put("other", "value").await.expect("a put");
        }
    }
    let printed = run_tool(&member, &["history", "k/", "--prefix"]).success();
    let listed = printed
        .lines()
        .filter_map(|line| line.strip_prefix("revision ")?.split(' ').next()?.parse().ok());
    assert_eq!(listed.collect::<Vec<i64>>(), revisions);

    let printed = run_tool(&member, &["history", "k/", "--prefix", "--limit=3", "-w", "json"]).success();
    let history: Value = serde_json::from_str(&printed).expect("JSON");
    let changes = history["changes"].as_array().expect("a list").iter();
    assert_eq!(
        Vec::from_iter(changes.map(|change| &change["revision"])),
        &revisions[..3]
    );
    assert_eq!(history["left_out"], revisions.len() - 3);
}

/// The pages of the two states end at different keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diff_and_undo_join_states_of_several_pages() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let client = member.client();
    let write = async |numbers: Vec<u32>, value: &'static str| {
        for batch in numbers.chunks(100) {
            let puts = batch
                .iter()
                .map(|number| requests::op_put(format!("k/{number:03}"), value));
            client.txn(requests::txn(puts.collect())).await.expect("written");
        }
    };
    write((0..600).step_by(2).collect(), "old").await;
    let before = client.all_keys().await;
    let revision = before.header.expect("a header").revision.to_string();
    write((0..900).step_by(3).collect(), "new").await;
    client.delete("k/100", "k/400").await.expect("deleted");

    let printed = run_tool(&member, &["diff", "k/", "--since-revision", &revision]).success();
    let listed = printed.lines().filter_map(|line| line.split_once("  k/"));
    let listed = listed.map(|(kind, rest)| (rest[..3].parse().expect("a number"), kind));
    let expected = (0..900).filter_map(|number| {
        let (was_there, is_deleted) = (number < 600 && number % 2 == 0, (100..400).contains(&number));
        match (was_there, is_deleted, number % 3 == 0) {
            (true, true, _) => Some((number, "deleted")),
            (true, false, true) => Some((number, "changed")),
            (false, false, true) => Some((number, "created")),
            _ => None,
        }
    });
    assert_eq!(Vec::from_iter(listed), Vec::from_iter(expected));

    run_tool(
        &member,
        &["undo", "k/", "--prefix", "--to-revision", &revision, "--yes"],
    )
    .success();
    let content = |all: RangeResponse| Vec::from_iter(all.kvs.into_iter().map(|pair| (pair.key, pair.value)));
    assert_eq!(content(client.all_keys().await), content(before));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn du_sizes_are_exact_across_pagination() {
    for product in available(PRODUCTS) {
        let member = PRODUCTION.start(product).await;
        let client = member.client();
        // The first page of results is not representative: many small keys come before the large ones.
        for number in 0..400 {
            client.put(format!("/a/{number:03}"), "1").await.expect("a put");
        }
        for number in 0..12 {
            let value = vec![b'v'; 1 << 20];
            client.put(format!("/b/{number:03}"), value).await.expect("a put");
        }
        client.put("/a/000", "2").await.expect("a put");
        client.put("single", "").await.expect("a put");
        let output = run_tool(&member, &["du", "-w", "json"]).success();
        let output: Value = serde_json::from_str(&output).expect("JSON");
        let mut expected = serde_json::json!([
            {"prefix": "/b/", "keys": 12, "bytes": 12 * ((1 << 20) + 6), "writes": 12},
            {"prefix": "/a/", "keys": 400, "bytes": 400 * 7, "writes": 401},
            {"prefix": "", "keys": 1, "bytes": 6, "writes": 1},
        ]);
        if product == Product::Holdfast {
            let known = [(0, 12), (7, 401), (0, 1)];
            let rows = expected.as_array_mut().expect("rows");
            for (row, (past, minute)) in rows.iter_mut().zip(known) {
                row["past_bytes"] = past.into();
                row["writes_last_minute"] = minute.into();
            }
        }
        assert_eq!(output["prefixes"], expected, "{product:?}");
        assert_eq!(output["all"]["keys"], 413, "{output}");
        assert!(output["database_bytes_in_use"].as_u64() > Some(0), "{output}");
        let output = run_tool(&member, &["du", "/a", "--top", "1"]).success();
        let line = match product {
            Product::Holdfast => "   2.7 KiB         7 B         400           401          401  /a/\n",
            Product::Etcd(_) => "   2.7 KiB         400           401  /a/\n",
        };
        assert_contains(&output, line);
    }
    let empty = PRODUCTION.start(Product::subject()).await;
    let output = run_tool(&empty, &["du"]).success();
    assert_contains(&output, "0 B           0             0            0  total\n");
}

/// Space usage by prefix also appears in the metrics, after the first scrape.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_report_prefix_sizes() {
    let member = PRODUCTION
        .start_with(Product::subject(), &["--metrics-key-prefixes"])
        .await;
    let client = member.client();
    for (key, value) in [
        ("/app/config/a", "1"),
        ("/app/config/a", "23"),
        ("/app/users/x/y", "4"),
        ("k\"", ""),
    ] {
        client.put(key, value).await.expect("a put");
    }
    let read = || holdfast_tests::http::request("GET", &member.endpoint(), "/metrics").body;
    let mut metrics = read();
    for _ in 0..600 {
        if metrics.contains("holdfast_prefix_writes_last_minute{") {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        metrics = read();
    }
    for line in [
        "holdfast_prefix_keys{prefix=\"/app/config/\"} 1",
        "holdfast_prefix_bytes{prefix=\"/app/config/\"} 15",
        "holdfast_prefix_past_bytes{prefix=\"/app/config/\"} 14",
        "holdfast_prefix_keys{prefix=\"/app/users/\"} 1",
        "holdfast_prefix_keys{prefix=\"\"} 1",
    ] {
        assert!(metrics.lines().any(|found| found == line), "{line}\n{metrics}");
    }
}

/// With authentication enabled, each change records its author, on every member and after a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn history_diff_and_undo_show_the_author() {
    require!(EtcdVersion::V3_7);
    let mut cluster = PRODUCTION
        .without_auth("the first write has no author")
        .cluster(&[Product::Holdfast; 3], &["--bcrypt-cost", "4"])
        .await;
    let endpoint = cluster.members[0].endpoint();
    let ctl = |line: &str| etcdctl(EtcdVersion::V3_7, &endpoint, line.split(' '));
    for line in [
        "put /a/1 before",
        "user add root:r",
        "user grant-role root root",
        "user add ann:a",
        "role add a",
        "role grant-permission a readwrite /a/ --prefix",
        "user grant-role ann a",
        "auth enable",
        "--user=ann:a put /a/2 x",
        "--user=ann:a put /a/1 changed",
        "--user=root:r put /b/1 x",
        "--user=root:r del /a/2",
    ] {
        ctl(line);
    }
    cluster.members[1].terminate_async().await;
    cluster.members[1].launch();
    cluster.members[1].wait_until_ready().await;
    for member in &cluster.members {
        let run_as_ann = |arguments: &[&str]| {
            without_times(&run_tool(member, &[arguments, &["--user", "ann:a"]].concat()).success())
        };
        let expected = "revision 6  TIME  by root  /a/2  deleted\n\
                        revision 4  TIME  by ann  /a/1  version 2  changed\n\
                        revision 3  TIME  by ann  /a/2  version 1  x\n\
                        revision 2  TIME  /a/1  version 1  before\n\
                        end of history: nothing was compacted\n";
        assert_eq!(run_as_ann(&["history", "/a/", "--prefix"]), expected);
        let expected = "changed  /a/1  changed  TIME by ann  (was before)\n\
                        deleted  /a/2  TIME by root  (was x)\n\
                        2 keys differ between revisions 3 and 6\n";
        assert_eq!(run_as_ann(&["diff", "/a/", "--since-revision", "3"]), expected);
        let expected = "\nchange   /a/1  before  (written TIME by ann)\nTotal: ";
        let undo = ["undo", "/a/", "--prefix", "--to-revision", "2"];
        let plan = run_as_ann(&undo);
        assert_contains(&plan, expected);
        let sizes = run_as_ann(&["du", "/a/"]);
        assert_contains(&sizes, "written in the last minute by: ann 2, root 1\n");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiry_of_a_lease_has_no_author() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let client = member.client();
    retry(async || {
        client
            .put_with_lease("leased", "", client.grant_lease(0, 2).await?.id)
            .await
    })
    .await;
    retry(async || {
        client
            .value_of("leased")
            .await
            .map_or(Ok(()), |_| Err(tonic::Status::unknown("not expired")))
    })
    .await;
    assert_contains(
        &without_times(&run_tool(&member, &["history", "leased"]).success()),
        "TIME  deleted",
    );
}
