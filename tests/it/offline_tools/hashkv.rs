//! Tests of `holdfast hashkv`.

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::member::Product;
use holdfast_tests::offline_tool::run;
use holdfast_tests::test_both_products;

use super::{FIXTURE, path_str, save, write};

async fn offline_hashkv_matches_online_hashkv(product: Product) {
    let member = FIXTURE.start(product).await;
    let client = member.client();
    write(&client, 10).await;
    let newest = client.all_keys().await.header.expect("a header").revision;
    let compacted = client.hash_kv(0).await.compact_revision;
    assert!(compacted > 0);
    let mut responses = Vec::new();
    for revision in [0, newest, newest - 1, newest - 20, compacted + 1] {
        responses.push((revision, client.hash_kv(revision).await));
    }
    let backup = save(&member).await;
    let dir = member.stop();
    let data = dir.data();
    let of_backup = run(["hashkv", &backup]).success();
    assert_eq!(of_backup, run(["hashkv", "--data-dir", path_str(&data)]).success());
    run(["hashkv"]).failure(2);
    let hash = |revision: i64, form: &str| {
        let revision = revision.to_string();
        let data = path_str(&data);
        run(["hashkv", "--data-dir", data, "--rev", &revision, "-w", form])
    };
    for (revision, response) in responses {
        // etcd 3.5 does not print the revision of the hash.
        let at = if revision == 0 { newest } else { revision };
        let hash_of = response.hash;
        let printed = hash(revision, "simple").success();
        assert_eq!(printed, format!("{hash_of}, {at}, {compacted}\n"), "{product:?}");
        let printed = hash(revision, "json").success();
        let json = format!("{{\"hash\":{hash_of},\"hashRevision\":{at},\"compactRevision\":{compacted}}}\n");
        assert_eq!(printed, json);
    }
    for (revision, expected) in [
        (newest + 1, "future revision"),
        (compacted - 1, "has been compacted"),
        (-1, "expected a revision"),
    ] {
        let error = hash(revision, "simple");
        let error = if revision < 0 {
            run(["hashkv", "--data-dir", path_str(&data), "--rev=-1"]).failure(2)
        } else {
            error.failure(2)
        };
        assert_contains(&error, expected);
    }
}
test_both_products!(offline_hashkv_matches_online_hashkv);
