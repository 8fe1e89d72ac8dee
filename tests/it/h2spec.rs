//! Runs h2spec, the conformance suite for HTTP/2 and HPACK, against our implementation.

use std::collections::BTreeSet;
use std::process::Command;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::tools::grpc_client;
use prerequisites::{Need, require};

const FIXTURE: Fixture = PRODUCTION
    .single_member("a listener does not depend on other members")
    .plaintext("the tests write to raw sockets");

/// This case is expected to fail, because the same port also serves HTTP/1: any connection without the HTTP/2 preface
/// is handled as HTTP/1.
const EXPECTED_FAILURE: &str = "2: Sends invalid connection preface";
/// A server may respond before a request is complete. h2spec counts that as a failure when the response beats the
/// invalid frame of a case, so a case only counts as failed if it fails in this many runs.
const RUNS_MAX: usize = 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn all_cases_pass_except_invalid_preface() {
    require!(Need::GrpcClients);
    let member = FIXTURE.start(Product::subject()).await;
    let mut failed = failures(&member);
    for _ in 1..RUNS_MAX {
        if failed.len() > 1 {
            failed = &failed & &failures(&member);
        }
    }
    assert_eq!(Vec::from_iter(failed), [EXPECTED_FAILURE]);
    assert!(member.client().is_serving().await);
}

/// The cases that fail in one run.
fn failures(member: &Member) -> BTreeSet<String> {
    let endpoint = member.endpoint();
    let (host, port) = endpoint.split_once(':').expect("a port");
    let output = Command::new(grpc_client("go/h2spec"))
        .args(["--host", host, "--port", port])
        .output()
        .expect("h2spec can be run");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_contains(&stdout, "145 tests, ");
    stdout
        .lines()
        .filter_map(|line| line.split_once("× "))
        .map(|(_, case)| case.to_owned())
        .collect()
}
