//! Tests of `holdfast defrag`.

use std::fs;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::offline_tool::run;
use prerequisites::available;

use super::{FIXTURE, path_str, size, write};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn defrag_shrinks_database_and_keeps_content() {
    let member = FIXTURE.start(Product::subject()).await;
    let client = member.client();
    for number in 0..200_u8 {
        let value = vec![number; 20_000];
        client.put(format!("gone/{number}"), value).await.expect("a put");
    }
    client.delete("gone/", "gone0").await.expect("a delete");
    write(&client, 15).await;
    let before = client.all_keys().await;
    let data = member.dir().data();
    let defrag = || run(["defrag", "--data-dir", path_str(&data)]);
    let error = defrag().failure(3);
    assert_contains(&error, "in use by another process; stop the server");

    member.lower_for_reference_etcd().await;
    let dir = member.stop();
    let database = dir.database();
    let old = size(&database);
    let hash = || run(["hashkv", "--data-dir", path_str(&data)]).success();
    let old_hash = hash();
    let ended_half_way = data.join("member/snap/db.tmp.4711");
    fs::write(ended_half_way, "the beginning").expect("written");
    let output = defrag().success();
    let new = size(&database);
    let before_text = format!("{}: {:.1} MiB before, ", path_str(&database), old as f64 / 1_048_576.0);
    assert!(
        output.starts_with(&before_text) && output.ends_with("iB after\n"),
        "{output}"
    );
    assert!(new < 2_000_000 && old > 4_000_000, "{output}");
    assert_eq!(hash(), old_hash);
    run(["check", "--data-dir", path_str(&data)]).success();
    let beside = fs::read_dir(data.join("member/snap"))
        .expect("a directory")
        .map(|entry| entry.expect("an entry").file_name())
        .filter(|name| !name.to_string_lossy().ends_with(".snap"));
    assert_eq!(beside.count(), 1, "nothing is left beside the database");
    for product in available([Product::reference(), Product::subject()]) {
        let served = FIXTURE.start_on(product, dir.copy(), &[]).await;
        assert_eq!(served.client().all_keys().await.kvs, before.kvs, "{product:?}");
    }
    let nothing = MemberDir::new();
    run(["defrag", "--data-dir", path_str(&nothing.data())]).failure(1);
}
