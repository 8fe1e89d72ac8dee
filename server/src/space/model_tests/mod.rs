//! Runs the guard and the budgets on real state machines.

mod below_quota;
mod cluster;
mod workloads;

use prost::Message;

use self::cluster::{Cluster, QUOTA, VALUE_BYTES};
use super::*;

#[test]
fn growth_counts_from_a_change_of_the_quota() {
    let mut cluster = Cluster::new(1);
    cluster.fill(|number| format!("/app/{number}"), 99);
    while cluster.put(&format!("/ci/{}", cluster.index), VALUE_BYTES) {}
    assert_eq!(cluster.refused(), ["/ci/"]);

    // The first put meets the old record, and the others the new one.
    cluster.guard().set_quota(Some(QUOTA - 1), Some(QUOTA - 1));
    cluster.fill(|number| format!("/ci/{number}"), cluster.percent_used() + 2);
    assert_eq!(cluster.record().quota, QUOTA - 1);
}

#[test]
fn growth_without_a_common_directory_is_reported_and_refused_near_the_end_of_the_reserve() {
    let mut cluster = Cluster::new(1);
    let key = |number: u64| format!("/{number}/k");
    cluster.fill(key, 119);
    let report = cluster.guard().report(&cluster.view(), 0);
    assert!(report[0].prefix.is_empty() && !report[0].is_refused, "{report:?}");

    while cluster.put(&key(cluster.index), VALUE_BYTES) {
        cluster.tick();
    }
    assert_eq!((cluster.percent_used(), cluster.refused()), (120, vec![String::new()]));
    assert_eq!(cluster.view().compact_revision(), None, "there was no history to free");
    assert_kubernetes_works(&mut cluster, &key(1));
}

#[test]
fn runaway_is_refused_without_a_further_scan_until_the_record_expires() {
    let mut cluster = Cluster::new(1);
    cluster.fill(|number| format!("/app/{number}"), 99);
    cluster.does_leader_scan = false;
    while cluster.put(&format!("/ci/{}", cluster.index), VALUE_BYTES) {}
    assert_eq!(cluster.refused(), ["/ci/"]);

    assert!(cluster.guard().is_scan_due(&cluster.view()) && cluster.guard().expire(&cluster.record()));
    cluster.fill(|number| format!("/ci/{number}"), 119);
}

#[test]
fn record_of_release_0_2_0_opens_as_an_empty_one() {
    // The recorded size of `/a/`, the time, the allowance, and the refusal of `/a/`.
    let stored = b"\x0a\x07\x0a\x03/a/\x10\x05\x10\x01\x18\x02\x22\x07\x0a\x03/a/\x30\x01";
    assert_eq!(QuotaRecord::decode(&stored[..]).unwrap(), QuotaRecord::default());
}

#[test]
fn kubernetes_works_beyond_a_budget_but_the_exemption_is_bounded() {
    let mut cluster = Cluster::new(1);
    cluster.fill(|number| format!("/registry/pods/{number}"), 1);
    let budgets = Budgets::new(&[PrefixBudget {
        prefix: "/registry/".to_owned(),
        bytes: 10_000,
    }]);
    budgets.measure(&cluster.view()).unwrap();
    cluster.guard().set_budgets(budgets);
    assert_kubernetes_works(&mut cluster, "/registry/pods/0");

    while cluster.put(&format!("/registry/{}/masterleases/k", cluster.index), VALUE_BYTES) {}
    assert!(cluster.percent_used() < 75);
}

fn assert_kubernetes_works(cluster: &mut Cluster, old_object: &str) {
    assert!(!cluster.put("/registry/pods/new", 10));
    assert!(!cluster.put("/registry/masterleases/large", 5000));
    for key in [
        "compact_rev_key",
        "/provision/lock/maintenance",
        "/registry/masterleases/10.0.0.1",
        "/registry/peerserverleases/apiserver-a",
        "/registry/leases/kube-system/kube-scheduler",
        "/registry/services/endpoints/default/kubernetes",
        "/registry/endpointslices/default/kubernetes",
        "/registry/ranges/serviceips",
    ] {
        assert!(cluster.put(key, 500) && cluster.put(key, 1000), "{key}");
    }
    cluster.compact(cluster.view().revision());
    assert!(cluster.put(old_object, VALUE_BYTES + 30));
}
