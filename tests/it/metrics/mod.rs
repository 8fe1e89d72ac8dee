//! The values of the server's metrics, and the alerts that depend on them.

mod alerts;
mod comparison;
mod differential;
mod scrape;

use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use holdfast_tests::requests::{get, op_delete, op_put, op_range, txn};
use proto::etcdserverpb::{Compare, TxnRequest};

use scrape::Scrape;

/// Kubernetes' update: a put if the key is absent, and otherwise a read.
fn create_or_read(key: &'static str) -> TxnRequest {
    TxnRequest {
        // The default compare is "the version is 0".
        compare: vec![Compare {
            key: key.into(),
            ..Compare::default()
        }],
        success: vec![op_put(key, "value")],
        failure: vec![op_range(key, "")],
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_counts_the_operations_that_it_applies() {
    let cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &[]).await;
    let before: Vec<Scrape> = cluster.members.iter().map(Scrape::of).collect();
    let client = cluster.members[0].client();
    for _ in 0..2 {
        client.txn(create_or_read("a")).await.expect("a transaction");
    }
    let writes = vec![op_put("b", ""), op_put("c", ""), op_delete("absent", "")];
    client.txn(txn(writes)).await.expect("a transaction");
    client.put_with_lease("d", "", 7).await.expect_err("no such lease");
    client.grant_lease(7, 600).await.expect("a lease");
    for key in ["d", "e"] {
        client.put_with_lease(key, "", 7).await.expect("a put");
    }
    client.revoke_lease(7).await.expect("a revocation");

    // Each member evaluates two compares and serves the read below. Only the first one counts the transaction's range.
    for ((member, before), ranges) in cluster.members.iter().zip(before).zip([4.0, 3.0, 3.0]) {
        member.client().range(get("a")).await.expect("the member has caught up");
        let after = Scrape::of(member);
        for (selector, expected) in [
            ("etcd_mvcc_put_total", 5.0),
            ("etcd_mvcc_delete_total", 3.0),
            ("etcd_mvcc_txn_total", 2.0),
            ("etcd_mvcc_range_total", ranges),
            (r#"etcd_server_apply_duration_seconds_count{op="Txn"}"#, 3.0),
            (r#"etcd_server_apply_duration_seconds_count{op="LeaseRevoke"}"#, 1.0),
            (
                r#"etcd_server_apply_duration_seconds_count{op="Put",success="false"}"#,
                1.0,
            ),
            ("process_start_time_seconds", 0.0),
        ] {
            assert_eq!(after.sum(selector) - before.sum(selector), expected, "{selector}");
        }
    }
}
