//! The load of a Kubernetes cluster on three members with mutual TLS, at a fixed rate and over several compactions.
//!
//! Each node updates its lease every 10 s, and one pod is written each second for every 50 nodes. Each member has an API
//! server, which sends a third of the updates and watches all of them. The live data does not grow.

mod counters;
mod housekeeping;
mod report;
mod updates;
mod watcher;

use std::thread;
use std::time::{Duration, Instant};

use holdfast_tests::member::Product;

use self::counters::Counters;
use self::report::{Run, Window};
use self::updates::{Outcome, Resource, Updater};
use self::watcher::Watcher;
use crate::deployed::Deployment;
use crate::tls::Certificates;
use crate::{Options, products};

/// The names of [`products`].
const SERVERS: [&str; 2] = ["Holdfast", "etcd 3.7"];
/// Lets the members finish the background work of their start, or of writing the objects.
const SETTLING_TIME: Duration = Duration::from_secs(3);

const LEASES: Resource = Resource {
    prefix: "/registry/leases/",
    value_bytes: 500,
    update_interval: Duration::from_secs(10),
};
const PODS: Resource = Resource {
    prefix: "/registry/pods/",
    value_bytes: 10_000,
    update_interval: Duration::from_secs(50),
};

/// Measures the products in alternation, each time on a new cluster, and prints a row for each size and product.
#[expect(clippy::print_stdout, reason = "a program that reports figures")]
pub(crate) async fn run(options: &Options) {
    let is_selected = |(server, _): &(&str, Product)| format!("sustained load: {server}").contains(&options.only);
    let servers: Vec<_> = SERVERS.into_iter().zip(products()).filter(is_selected).collect();
    if servers.is_empty() {
        return;
    }
    let certificates = Certificates::generate();
    report::print_header();
    for (server, product) in &servers {
        let idle = measure_idle(*product, &certificates, options).await;
        report::print_idle(server, &idle);
    }
    // For each server, the most nodes with a low p99, and whether it has failed calls.
    let mut limits = vec![(None, false); servers.len()];
    for &nodes in &options.nodes {
        let mut runs: Vec<Vec<Run>> = servers.iter().map(|_| Vec::new()).collect();
        for round in 0..options.rounds {
            for turn in 0..servers.len() {
                let which = (turn + round) % servers.len();
                let ((server, product), (_, is_overloaded)) = (servers[which], &mut limits[which]);
                if !*is_overloaded {
                    let deployment = Deployment::start(product, &certificates).await;
                    let run = measure(&deployment, nodes, options).await;
                    run.print_windows(nodes, server);
                    *is_overloaded = run.failed_calls > 0;
                    runs[which].push(run);
                }
            }
        }
        for (which, runs) in runs.iter().enumerate().filter(|(_, runs)| !runs.is_empty()) {
            report::print_row(nodes, servers[which].0, runs);
            if report::has_low_p99(runs) {
                limits[which].0 = Some(nodes);
            }
        }
    }
    println!();
    for ((server, _), (nodes, _)) in servers.iter().zip(limits) {
        report::print_limit(server, nodes);
    }
}

/// Runs the load once for each size, with and without TLS, and reports nothing.
pub(crate) async fn run_pgo_training(options: &Options) {
    let certificates = Certificates::generate();
    for &nodes in &options.nodes {
        for has_tls in [true, false] {
            let deployment = if has_tls {
                Deployment::start(Product::subject(), &certificates).await
            } else {
                Deployment::start_without_tls(Product::subject()).await
            };
            measure(&deployment, nodes, options).await;
            deployment.stop();
        }
    }
}

async fn measure_idle(product: Product, certificates: &Certificates, options: &Options) -> Window {
    let deployment = Deployment::start(product, certificates).await;
    let members = &deployment.cluster.members;
    tokio::time::sleep(SETTLING_TIME).await;
    let before = Counters::read(members);
    tokio::time::sleep(Duration::from_secs(options.window_seconds)).await;
    Window::new(&before, &Counters::read(members))
}

/// Runs the load once, on a new cluster.
///
/// # Panics
/// If a compare fails, or a watcher misses an event.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
async fn measure(deployment: &Deployment, nodes: u64, options: &Options) -> Run {
    let (members, addresses) = (&deployment.cluster.members, &deployment.addresses);
    let mut updaters = Vec::new();
    for resource in [LEASES, PODS] {
        for (first, address) in (0..).zip(addresses) {
            let objects = (first..nodes).step_by(addresses.len());
            updaters.push(Updater::create_objects(address, resource, objects));
        }
    }
    let clients: Vec<_> = addresses.iter().map(housekeeping::client).collect();
    let created = housekeeping::revision(&clients[0]).await.expect("a revision");
    let start_watcher = |address| Watcher::start(address, created + 1);
    let watchers: Vec<_> = addresses.iter().map(start_watcher).collect();
    tokio::time::sleep(SETTLING_TIME).await;

    let (start, length) = (Instant::now(), Duration::from_secs(options.window_seconds));
    let period = start..start + length * options.windows;
    let updaters: Vec<_> = (0..)
        .zip(updaters)
        .map(|(seed, updater)| {
            let period = period.clone();
            thread::spawn(move || updater.run(period, seed))
        })
        .collect();
    let housekeeping = tokio::spawn(housekeeping::run(clients.clone(), nodes, period, length));
    let mut windows = Vec::new();
    let mut before = Counters::read(members);
    for number in 1..=options.windows {
        tokio::time::sleep_until((start + length * number).into()).await;
        let after = Counters::read(members);
        windows.push(Window::new(&before, &after));
        before = after;
    }

    let join = |updater: thread::JoinHandle<Outcome>| updater.join().expect("no compare fails");
    let outcomes: Vec<Outcome> = updaters.into_iter().map(join).collect();
    let mut failed_calls = housekeeping.await.expect("lists and backups are complete");
    failed_calls += outcomes.iter().map(|outcome| outcome.failed_calls).sum::<usize>();
    watcher::write_end_marker(&clients[0]).await;
    let watched: Vec<_> = watchers.into_iter().map(Watcher::finish).collect();
    failed_calls += watched.iter().filter(|events| events.is_compacted).count();
    for update in outcomes.iter().flat_map(|outcome| &outcome.updates) {
        let number = (update.due - start).as_secs() / options.window_seconds;
        let window = &mut windows[number as usize];
        window.latencies.push(update.acknowledged - update.due);
        let received = watched.iter().filter_map(|events| events.received(update.revision));
        window.event_latencies.extend(received.map(|at| at - update.due));
    }
    Run::new(windows, failed_calls)
}
