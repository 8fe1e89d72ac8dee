//! Random requests sent to an etcd member of a cluster with Holdfast members.

use std::collections::HashSet;

use bytes::Bytes;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::Cluster;
use holdfast_tests::dice::{self, Dice};
use holdfast_tests::member::Product;
use holdfast_tests::tools::EtcdVersion;
use proto::etcdserverpb::TxnRequest;
use proto::etcdserverpb::request_op::Request as Operation;

use crate::conversation::{Answer, Request, comparable};
use crate::random_requests::{any_change, removes, revision_of};

/// Requests through each release of etcd, and how often the members are compared.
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
async fn what_an_etcd_accepts_leaves_its_followers_alike() {
    for release in EtcdVersion::chosen(&EtcdVersion::NEIGHBOURS) {
        let flags = ["--unsafe-no-fsync", "--bcrypt-cost", "4"];
        let products = [Product::Etcd(release), Product::Holdfast, Product::Holdfast];
        let cluster = Cluster::start(&products, &flags).await;
        let clients = cluster.clients();
        let mut dice = Dice::new(dice::seed(20_261_221));
        // At these revisions etcd must not compact; see `random_requests`.
        let mut spoiled = HashSet::from([0]);
        let (mut revision, mut accepted) = (1, 0);
        for number in 1..=REQUESTS {
            let mut request = any_change(&mut dice, revision);
            match &mut request {
                Request::Txn(txn) => read_now(txn),
                Request::Compact(asked) if spoiled.contains(&asked.revision) => continue,
                _ => {}
            }
            let answer = request.send(&clients[0], "").await;
            accepted += usize::from(answer.refusal().is_none());
            revision = revision_of(&answer).unwrap_or(revision);
            if matches!(&request, Request::Txn(txn) if removes(txn)) {
                spoiled.insert(revision);
            }
            if number % COMPARED_EVERY == 0 {
                cluster.same_hash().await;
                compare(&clients, &request).await;
            }
        }
        assert!(accepted > REQUESTS / 2, "{release:?}: {accepted} accepted");
    }
}

async fn compare(clients: &[Client], last: &Request) {
    for path in SHARED {
        let request = Request::Call(path, Bytes::new());
        let mut answers: Vec<Answer> = Vec::new();
        for client in clients {
            // A linearizable read waits until all committed entries are applied.
            client.everything().await;
            answers.push(comparable(&request, request.send(client, "").await));
        }
        let first = &answers[0];
        assert!(
            answers.iter().all(|answer| answer == first),
            "{path} after {last:?}: {answers:#?}"
        );
    }
}

/// etcd's own members diverge on reads at compacted or future revisions, so only the current revision is read.
fn read_now(txn: &mut TxnRequest) {
    for operation in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut operation.request {
            Some(Operation::RequestRange(range)) => range.revision = 0,
            Some(Operation::RequestTxn(txn)) => read_now(txn),
            _ => {}
        }
    }
}
