//! Clusters with faults: members are killed, paused, partitioned in one or both directions, replaced, and restarted as
//! another product, while clients continue. All responses must be consistent with the one history that all members
//! report.
//!
//! `TROUBLE_SECONDS` sets the duration of each test, `TEST_SEED` its random choices. Members run in network namespaces.
//! In tests with `wan_links`, a proxy between the members adds delay, jitter, stalls, limited bandwidth and resets: the
//! effects that a bad network has on TCP. The kernel's netem is not used, because some kernels lack it.

mod faults;
mod watch_checkers;
mod workload;

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_tests::client::Client;
use holdfast_tests::cluster::{CORRUPTION_CHECKS, ClusterOptions, retry};
use holdfast_tests::fixture::{FAST_ELECTIONS, PRODUCTION};
use holdfast_tests::history::{self, Action, Call, Change, History, Keys};
use holdfast_tests::linearizable::{is_linearizable, operations};
use holdfast_tests::member::Product;
use holdfast_tests::network::Network;
use holdfast_tests::proxy::Proxy;
use holdfast_tests::random;
use holdfast_tests::requests::{self, with_token};
use holdfast_tests::tools::EtcdVersion;
use prerequisites::has;
use proto::etcdserverpb::{AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest, LeaseLeasesRequest};
use tokio::sync::watch;
use tokio::time::Instant;

use faults::{FaultInjector, InjectedFault};
use watch_checkers::WatchChecker;
use workload::WorkloadClient;

const HOLDFAST: Product = Product::Holdfast;
const ETCD_3_5: Product = Product::Etcd(EtcdVersion::V3_5);
const ETCD_3_6: Product = Product::Etcd(EtcdVersion::V3_6);
const ETCD_3_7: Product = Product::Etcd(EtcdVersion::V3_7);
/// The default duration of a test, which is enough for about five faults. The job `soak` runs longer.
const SECONDS_DEFAULT: u64 = 20;
const USERS: u64 = 6;
/// The number of calls for each key that are also checked by a search for a linearizable order.
const LINEARIZABILITY_CHECK_CALLS: usize = 80;
/// On a loaded machine, an election, catching up or the expiry of leases may take this long.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Flags that keep the log short, so that lagging members soon need raft snapshots.
const SMALL_LOG: [&str; 4] = [
    "--snapshot-count",
    "200",
    "--experimental-snapshot-catchup-entries",
    "50",
];
const USER: &str = "chaos";
/// The lifetime of tokens, longer than any test.
const TOKEN_LIFE: &str = "1000h";

/// A cluster and its faults.
struct ChaosPlan<'p> {
    products: &'p [Product],
    /// The etcd release that temporarily runs on the members' directories, or replaces the members.
    other: Option<EtcdVersion>,
    /// A test has time for about five faults, so a good seed starts with five of different kinds.
    seed: u64,
    /// The possible faults. A fault that is listed more than once is chosen more often.
    faults: &'p [InjectedFault],
    /// Whether each fault happens once, in this order, instead of at random.
    in_order: bool,
    /// The number of members with a fault at the same time.
    concurrent_faults: usize,
    /// Whether members are connected through a slow proxy.
    wan_links: bool,
    /// Whether clients log in with a password, instead of their certificate.
    uses_token: bool,
}

/// One member failure at a time, chosen at random. Each test sets its own products and seed.
const DEFAULT_PLAN: ChaosPlan<'static> = ChaosPlan {
    products: &[],
    other: None,
    seed: 0,
    faults: &InjectedFault::MEMBER_FAILURES,
    in_order: false,
    concurrent_faults: 1,
    wan_links: false,
    uses_token: false,
};

#[test]
#[ignore = "slow"]
fn three_members_stay_consistent_under_faults() {
    run_in_namespace(&ChaosPlan {
        products: &[HOLDFAST, HOLDFAST, HOLDFAST],
        seed: 31,
        uses_token: true,
        ..DEFAULT_PLAN
    });
}

#[test]
#[ignore = "slow"]
fn mixed_cluster_stays_consistent_under_faults() {
    run_in_namespace(&ChaosPlan {
        products: &[HOLDFAST, ETCD_3_7, HOLDFAST],
        seed: 68,
        ..DEFAULT_PLAN
    });
}

#[test]
#[ignore = "extended tier"]
fn wan_cluster_stays_consistent_under_faults() {
    run_in_namespace(&ChaosPlan {
        products: &[HOLDFAST, HOLDFAST, HOLDFAST],
        seed: 3,
        faults: &[&InjectedFault::MEMBER_FAILURES[..], &[InjectedFault::DegradeLinks; 4]].concat(),
        wan_links: true,
        ..DEFAULT_PLAN
    });
}

#[test]
#[ignore = "extended tier"]
fn five_members_stay_consistent_under_double_faults() {
    run_in_namespace(&ChaosPlan {
        products: &[HOLDFAST, ETCD_3_6, HOLDFAST, ETCD_3_7, HOLDFAST],
        seed: 4,
        concurrent_faults: 2,
        ..DEFAULT_PLAN
    });
}

#[test]
#[ignore = "slow"]
fn cluster_stays_consistent_under_replacements() {
    run_in_namespace(&ChaosPlan {
        products: &[HOLDFAST, HOLDFAST, HOLDFAST],
        other: Some(EtcdVersion::reference()),
        seed: 37,
        faults: &[
            InjectedFault::Replace,
            InjectedFault::RollingRestart,
            InjectedFault::SwapProduct,
            InjectedFault::Kill,
            InjectedFault::Pause,
        ],
        ..DEFAULT_PLAN
    });
}

/// Migrates as a cautious operator would: first by switching products on the existing data directories, then by
/// replacing the old members with new ones.
#[test]
#[ignore = "extended tier"]
fn migration_from_etcd_and_back_under_load() {
    run_in_namespace(&ChaosPlan {
        products: &[ETCD_3_5, ETCD_3_5, ETCD_3_5],
        other: Some(EtcdVersion::V3_5),
        seed: 6,
        faults: &[
            InjectedFault::ConvertAll,
            InjectedFault::ConvertAll,
            InjectedFault::ReplaceAll,
            InjectedFault::ReplaceAll,
        ],
        in_order: true,
        ..DEFAULT_PLAN
    });
}

fn run_in_namespace(plan: &ChaosPlan<'_>) {
    let other = plan.other.map(Product::Etcd);
    if !plan.products.iter().chain(&other).copied().all(has) {
        return;
    }
    let seed = random::seed(plan.seed);
    let Some(network) = Network::new(plan.products.len()) else {
        return;
    };
    let run = || {
        network.enter();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime");
        runtime.block_on(run_chaos(plan, seed, &network));
    };
    // The test runs on a separate thread, because that thread moves to another network namespace.
    std::thread::scope(|scope| {
        let done = scope.spawn(run).join();
        if let Err(panic) = done {
            std::panic::resume_unwind(panic);
        }
    });
}

#[expect(clippy::print_stdout, reason = "reports what was tested")]
async fn run_chaos(plan: &ChaosPlan<'_>, seed: u64, network: &Network) {
    let seconds = std::env::var("TROUBLE_SECONDS").map_or(SECONDS_DEFAULT, |seconds| {
        seconds.parse().expect("TROUBLE_SECONDS is a number")
    });
    let proxy = plan.wan_links.then(|| Proxy::new(network, seed));
    let options = ClusterOptions {
        network: Some(network),
        proxy: proxy.as_ref(),
        ..ClusterOptions::default()
    };
    let keys = tempfile::tempdir().expect("a temporary directory");
    let tokens = token_flag(keys.path());
    let flags = [
        &SMALL_LOG[..],
        &CORRUPTION_CHECKS,
        &FAST_ELECTIONS,
        &["--auth-token", &tokens],
    ]
    .concat();
    let cluster = PRODUCTION
        .with_size(plan.products.len(), "two faults at once need five members")
        .cluster_in(plan.products, &flags, options)
        .await;
    if let Some(release) = plan.other {
        cluster.members[0].set_level(release, &[]).await;
    }
    let token = if plan.uses_token {
        log_in(&cluster.members[0].client()).await
    } else {
        String::new()
    };
    let urls: Vec<String> = cluster.members.iter().map(|member| member.url()).collect();
    let start = Instant::now();
    let stop = Arc::new(AtomicBool::new(false));
    let users: Vec<_> = (0..USERS)
        .map(|number| WorkloadClient::new(number, &urls, &token, seed, start))
        .map(|user| tokio::spawn(user.run(stop.clone())))
        .collect();
    let end = watch::Sender::new(i64::MAX);
    let checkers: Vec<_> = WatchChecker::all(&urls, &token, seed, start)
        .into_iter()
        .map(|checker| tokio::spawn(checker.run(end.subscribe())))
        .collect();

    let mut injector = FaultInjector::new(cluster, options, seed, plan);
    let mut faults = 0;
    if plan.in_order {
        for fault in plan.faults {
            faults += injector.inject(*fault).await;
        }
    }
    while !plan.in_order && start.elapsed() < Duration::from_secs(seconds) {
        faults += injector.inject_random().await;
    }
    let lasted = start.elapsed().as_secs();
    let mut cluster = injector.finish();
    cluster.wait_until_ready().await;
    stop.store(true, Ordering::Relaxed);
    let mut calls = Vec::new();
    for user in users {
        calls.extend(user.await.expect("no panic"));
    }
    let client = cluster.members[0].client();
    let last = wait_for_lease_expiry(&client, &token).await;
    end.send_replace(last);
    let mut seen = Vec::new();
    for checker in checkers {
        let checker = tokio::time::timeout(SETTLE_TIMEOUT, checker).await;
        seen.push(checker.expect("a watcher catches up").expect("no panic"));
    }
    calls.extend(seen.iter_mut().flat_map(|checker| checker.calls.drain(..)));
    cluster.wait_for_same_hash().await;
    cluster.assert_no_alarm().await;

    let compacted = compacted(&calls);
    let changes = seen[0].changes();
    for member in &cluster.members {
        let reported = WatchChecker::read_history(member, compacted + 1, last).await;
        let since = changes.partition_point(|change| change.revision <= compacted);
        let differs = first_difference(&reported, &changes[since..]);
        assert_eq!(differs, None, "TEST_SEED={seed}: reported, expected");
    }
    let verdict = check_history(&calls, &changes, &seen, compacted);
    verdict.unwrap_or_else(|what| panic!("TEST_SEED={seed}: {what}"));
    let answered = calls.iter().filter(|call| call.response.is_some()).count();
    let links = if plan.wan_links {
        "delays, stalls and resets from a proxy between the members, not from the kernel"
    } else {
        "links without delays"
    };
    println!(
        "{:?}, {links}, seed {seed}: {faults} faults, {} calls, {answered} answered, {} changes up to {last}, \
         {compacted} compacted",
        plan.products,
        calls.len(),
        changes.len(),
    );
    let is_busy = answered as u64 > lasted;
    assert!(is_busy, "too few calls had a response: {answered}");
}

/// Checks all responses and events against the history.
fn check_history(calls: &[Call], changes: &[Change], seen: &[WatchChecker], compacted: i64) -> Result<(), String> {
    history::check(calls, changes)?;
    let history = History::from_changes(changes)?;
    for checker in seen {
        checker.check(&history, compacted)?;
    }
    for key in workload::registers() {
        let operations = operations(calls, &key, LINEARIZABILITY_CHECK_CALLS);
        if !is_linearizable(&operations) {
            return Err(format!("the calls about {key} are not linearizable: {operations:?}"));
        }
    }
    Ok(())
}

fn compacted(calls: &[Call]) -> i64 {
    calls
        .iter()
        .filter_map(|call| match call.action {
            Action::Compact { revision } => Some(revision),
            _ => None,
        })
        .max()
        .unwrap_or(0)
}

fn first_difference(reported: &[Change], expected: &[Change]) -> Option<(Option<Change>, Option<Change>)> {
    let length = reported.len().max(expected.len());
    let index = (0..length).find(|index| reported.get(*index) != expected.get(*index))?;
    Some((reported.get(index).cloned(), expected.get(index).cloned()))
}

/// Waits until all leases have expired after their last keepalive, and their keys are deleted. Returns the revision
/// after the deletions.
async fn wait_for_lease_expiry(client: &Client, token: &str) -> i64 {
    let all = Keys::range("\0", "\u{7f}");
    let none_is_left = async || {
        let request = requests::range(all.first.clone(), all.end.clone());
        let leases = with_token(LeaseLeasesRequest {}, token);
        let leases = client.lease.clone().lease_leases(leases).await?;
        let found = client.kv.clone().range(with_token(request, token)).await?.into_inner();
        let hangs = found.kvs.iter().any(|pair| pair.lease != 0);
        if hangs || !leases.into_inner().leases.is_empty() {
            Err(tonic::Status::unknown("a lease does not expire"))
        } else {
            Ok(found.header.expect("a header").revision)
        }
    };
    retry(none_is_left).await
}

fn token_flag(dir: &std::path::Path) -> String {
    let key = dir.join("key");
    fs::write(&key, "a secret of the tests").expect("written");
    format!("jwt,sign-method=HS256,priv-key={},ttl={TOKEN_LIFE}", key.display())
}

/// Adds a user with root's role, and returns its token.
async fn log_in(client: &Client) -> String {
    let mut auth = client.auth.clone();
    let (name, password) = (USER.to_owned(), USER.to_owned());
    let add = AuthUserAddRequest {
        name: name.clone(),
        password: password.clone(),
        ..AuthUserAddRequest::default()
    };
    retry(async || match auth.user_add(add.clone()).await {
        // An election may have lost the response to an earlier attempt.
        Err(status) if status.message().ends_with("already exists") => Ok(()),
        added => added.map(drop),
    })
    .await;
    let (user, role) = (name.clone(), "root".to_owned());
    let grant = AuthUserGrantRoleRequest { user, role };
    retry(async || auth.user_grant_role(grant.clone()).await).await;
    let authenticate = AuthenticateRequest { name, password };
    let response = retry(async || auth.clone().authenticate(authenticate.clone()).await).await;
    response.into_inner().token
}
