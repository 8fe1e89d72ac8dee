//! Random requests sent to an etcd member of a cluster with Holdfast members.

use std::collections::HashSet;

use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use holdfast_tests::random;
use holdfast_tests::tools::EtcdVersion;
use proto::etcdserverpb::TxnRequest;
use proto::etcdserverpb::request_op::Request as Operation;

use crate::differential::{CallResponse, Clients, Request, normalize};
use crate::random_requests::{any_change, contains_delete, revision_of};

/// The number of requests sent through each etcd release. The members are compared every `COMPARED_EVERY` requests.
const REQUESTS: usize = 1_000;
const COMPARED_EVERY: usize = 100;

/// RPCs whose responses must be the same on all members.
const SHARED: [&str; 4] = [
    "etcdserverpb.Auth/UserList",
    "etcdserverpb.Auth/RoleList",
    "etcdserverpb.Lease/LeaseLeases",
    "etcdserverpb.Maintenance/Alarm",
];

/// No log entry that etcd writes crashes a member or makes the members diverge. `TEST_SEED` replays the requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn entries_proposed_by_etcd_apply_identically() {
    for release in EtcdVersion::selected() {
        let flags = ["--unsafe-no-fsync", "--bcrypt-cost", "4"];
        let products = [Product::Etcd(release), Product::Holdfast, Product::Holdfast];
        let cluster = PRODUCTION.cluster(&products, &flags).await;
        let clients = join_all(cluster.members.iter().map(Clients::connect)).await;
        let mut rng = random::generator(random::seed(20_261_221));
        // At these revisions etcd must not compact; see `random_requests`.
        let mut uncompactable = HashSet::from([0]);
        let (mut revision, mut accepted) = (1, 0);
        for number in 1..=REQUESTS {
            let mut request = any_change(&mut rng, revision);
            match &mut request {
                Request::Txn(txn) => clear_read_revisions(txn),
                Request::Compact(compaction) if uncompactable.contains(&compaction.revision) => {
                    continue;
                }
                _ => {}
            }
            let response = request.send(&clients[0], "").await;
            accepted += usize::from(response.error_message().is_none());
            revision = revision_of(&response).unwrap_or(revision);
            if matches!(&request, Request::Txn(txn) if contains_delete(txn)) {
                uncompactable.insert(revision);
            }
            if number % COMPARED_EVERY == 0 {
                cluster.wait_for_same_hash().await;
                compare(&clients, &request).await;
            }
        }
        assert!(accepted > REQUESTS / 2, "{release:?}: {accepted} accepted");
    }
}

async fn compare(clients: &[Clients], last: &Request) {
    for path in SHARED {
        let request = Request::Call(path, Bytes::new());
        let mut responses: Vec<CallResponse> = Vec::new();
        for client in clients {
            // A linearizable read waits until all committed entries are applied.
            client.typed.all_keys().await;
            responses.push(normalize(&request, request.send(client, "").await));
        }
        let first = &responses[0];
        assert!(
            responses.iter().all(|response| response == first),
            "{path} after {last:?}: {responses:#?}"
        );
    }
}

/// etcd's own members diverge on reads at compacted or future revisions, so only the current revision is read.
fn clear_read_revisions(txn: &mut TxnRequest) {
    for operation in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut operation.request {
            Some(Operation::RequestRange(range)) => range.revision = 0,
            Some(Operation::RequestTxn(txn)) => clear_read_revisions(txn),
            _ => {}
        }
    }
}
