//! A member that is cut off, lags or receives a snapshot describes its own state, as etcd does.

use std::time::Duration;

use holdfast_tests::client::Client;
use holdfast_tests::cluster::{ClusterOptions, SMALL_LOG, retry};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::{Product, both_products};
use holdfast_tests::network::Network;
use holdfast_tests::proxy::{LinkQuality, Proxy};
use holdfast_tests::requests::{get, op, txn};
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{MemberListRequest, RangeRequest};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(180);

/// The terms in a member's responses. `None` once it has applied an entry after `index`.
async fn terms_at(client: &Client, index: u64) -> Option<Vec<u64>> {
    let read = RangeRequest {
        serializable: true,
        ..get("leader")
    };
    let status = client.status().await;
    let members = client.cluster.clone().member_list(MemberListRequest::default()).await;
    let headers = [
        status.header,
        members.expect("a list").into_inner().header,
        client.range(read.clone()).await.expect("a read").header,
        client
            .txn(txn(vec![op(Request::RequestRange(read))]))
            .await
            .expect("a read")
            .header,
    ];
    let terms = headers.map(|header| header.expect("a header").raft_term);
    let is_unchanged = client.status().await.raft_applied_index == index;
    is_unchanged.then(|| [&terms[..], &[status.raft_term]].concat())
}

/// [KV-6] The first member misses an election and some writes, and then catches up over a slow link.
async fn check(product: Product, flags: &[&str], network: &Network) {
    let proxy = Proxy::new(network, 0);
    let options = ClusterOptions {
        network: Some(network),
        proxy: Some(&proxy),
        ..ClusterOptions::default()
    };
    let fixture = PRODUCTION.plaintext("the proxy changes the peers' addresses");
    let cluster = fixture.cluster_in(&[product; 3], flags, options).await;
    let clients = cluster.clients();
    cluster.make_leader(1).await;
    retry(async || clients[0].put("leader", "old").await).await;

    for other in [1, 2] {
        proxy.cut(&network.address(0), &network.address(other));
        proxy.cut(&network.address(other), &network.address(0));
    }
    for _ in 0..150 {
        retry(async || clients[1].put("filler", vec![7; 1_000]).await).await;
    }
    let target = proto::etcdserverpb::MoveLeaderRequest {
        target_id: cluster.members[2].id().await,
    };
    let before = clients[0].status().await;
    while clients[2].status().await.raft_term == before.raft_term {
        // An election may have come first.
        let _ = clients[1].maintenance.clone().move_leader(target).await;
    }
    let expected = vec![before.raft_term; 5];
    let cut_off = terms_at(&clients[0], before.raft_applied_index).await;
    assert_eq!(cut_off.as_ref(), Some(&expected), "{product:?}");

    proxy.heal();
    proxy.set_for_host(
        &network.address(0),
        LinkQuality {
            bytes_per_second: 1_000_000,
            ..LinkQuality::default()
        },
    );
    while let Some(terms) = terms_at(&clients[0], before.raft_applied_index).await {
        assert_eq!(terms, expected, "{product:?}");

        // etcd reports a new applied index only with the first entry after a snapshot.
        retry(async || clients[2].put("filler", "").await).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    proxy.set_all(LinkQuality::default());

    retry(async || clients[0].put("leader", "new").await).await;
    assert!(clients[0].status().await.raft_term > before.raft_term, "{product:?}");
}

#[test]
#[ignore = "slow"]
fn stale_member_reports_the_term_of_its_data() {
    for product in both_products() {
        for flags in [&[][..], &SMALL_LOG] {
            let Some(network) = Network::new(3) else { return };
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    network.enter();
                    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
                    let result = runtime.block_on(async { timeout(TIMEOUT, check(product, flags, &network)).await });
                    assert!(result.is_ok(), "{product:?} with {flags:?} has not caught up");
                });
            });
        }
    }
}
