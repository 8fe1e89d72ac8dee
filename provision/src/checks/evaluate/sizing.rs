//! Whether the machine is large enough for its load.

use serde_json::json;

use super::disk::fsync_rate;
use super::unknown;
use crate::checks::finding::{Finding, Verdict};
use crate::checks::fsync;
use crate::checks::load::MemberLoad;
use crate::checks::measure::Measurements;
use crate::config::{CheckId, LoadClass, Spec};
use crate::desired::sizing::MachineClass;

pub(super) fn sizing(spec: &Spec, measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "the machine's class is at least the load's class";
    let id = CheckId::SystemSizing;
    let (Some(cpus), Some(memory)) = (measured.machine.cpus, measured.machine.memory) else {
        return unknown(id, THRESHOLD, "the number of CPUs or the memory is unknown");
    };
    let rounds = measured.fsync_rounds.as_deref().unwrap_or_default();
    let syncs = fsync::median(rounds).map(|round| fsync_rate(&round));
    let supported = MachineClass::supported_by(cpus, memory, syncs).map(|class| class.load);
    let seen = measured.load.map(|load| load_class(&load));
    let wanted = spec.load.max(seen);
    let machine = supported.map_or("the machine is below class small".to_owned(), |class| {
        format!("the machine fits loads of class {class}")
    });
    let load = match (&measured.load, spec.load) {
        (Some(load), _) => format!(
            "; the load is {} ({} clients, {:.0} requests/s, {})",
            load_class(load),
            load.clients,
            load.requests_per_second,
            load.in_use.rounded()
        ),
        (None, Some(class)) => format!("; preflight.load is {class}"),
        (None, None) => "; the load is unknown".to_owned(),
    };
    let is_small = wanted.is_some() && supported < wanted;
    let verdict = if is_small {
        Verdict::Warn
    } else if supported.is_none() {
        Verdict::Unknown
    } else {
        Verdict::Ok
    };
    let advice = wanted.filter(|_| is_small).map(MachineClass::of).map(|class| {
        format!(
            "a load of class {} needs {} CPUs, {} and {:.0} synced writes/s; this host has {cpus}, {}{}",
            class.load,
            class.cpus,
            class.memory.rounded(),
            class.syncs,
            memory.rounded(),
            syncs.map(|syncs| format!(" and {syncs:.0}")).unwrap_or_default()
        )
    });
    Finding::new(id, verdict, format!("{machine}{load}"), THRESHOLD)
        .advice(advice.unwrap_or_default())
        .numbers(json!({
            "machine": supported.map(|class| class.to_string()),
            "load": wanted.map(|class| class.to_string()),
        }))
}

fn load_class(load: &MemberLoad) -> LoadClass {
    MachineClass::for_load(load.clients, load.requests_per_second).load
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::tests::{check, check_with, finding_of};
    use super::*;
    use crate::checks::fsync::FsyncRound;
    use crate::config::ByteSize;

    fn machine(cpus: usize, gib: u64, syncs: u32, load: Option<MemberLoad>) -> impl FnOnce(&mut Measurements) {
        move |measured| {
            measured.machine.cpus = Some(cpus);
            measured.machine.memory = Some(ByteSize::from_gib(gib));
            let each = Duration::from_secs(1) / syncs;
            let round = FsyncRound {
                writes: 1000,
                p50: each,
                p99: each,
                max: each,
                total: each * 1000,
            };
            measured.fsync_rounds = Ok(vec![round; 3]);
            measured.load = load;
        }
    }

    fn load(clients: usize, requests_per_second: f64, mib: u64) -> Option<MemberLoad> {
        Some(MemberLoad {
            clients,
            requests_per_second,
            in_use: ByteSize::from_mib(mib),
        })
    }

    #[test]
    fn load_class_is_the_highest_that_any_load_metric_reaches() {
        let class = |load: Option<MemberLoad>| load_class(&load.expect("load"));
        assert_eq!(class(load(100, 200.0, 100)), LoadClass::Small);
        assert_eq!(class(load(101, 1.0, 1)), LoadClass::Medium);
        assert_eq!(class(load(1, 1001.0, 1)), LoadClass::Large);
        assert_eq!(class(load(1501, 1.0, 1)), LoadClass::Xlarge);
        assert_eq!(class(load(1, 1.0, 16_384)), LoadClass::Small);
    }

    #[test]
    fn undersized_machine_warns() {
        let id = CheckId::SystemSizing;
        check(id, Verdict::Unknown, machine(1, 1, 100, None));
        check(id, Verdict::Ok, machine(2, 8, 151, load(10, 10.0, 10)));
        check(id, Verdict::Warn, machine(1, 8, 151, load(10, 10.0, 10)));
        check(id, Verdict::Warn, machine(2, 8, 151, load(101, 10.0, 10)));
        check(id, Verdict::Ok, machine(2, 2, 251, load(101, 10.0, 10)));
        check(id, Verdict::Warn, machine(2, 1, 251, load(101, 10.0, 10)));
        check(id, Verdict::Ok, machine(2, 4, 501, load(10, 6000.0, 10)));
        check(id, Verdict::Warn, machine(2, 2, 501, load(10, 6000.0, 10)));
        let xlarge = load(9000, 1e6, 1 << 14);
        check(id, Verdict::Ok, machine(4, 8, 1100, xlarge));
        check(id, Verdict::Warn, machine(2, 8, 1100, xlarge));
        check(id, Verdict::Unknown, |measured| {
            measured.machine.memory = None;
        });
        let configured = "[preflight]\nload = \"large\"\n";
        check_with(configured, id, Verdict::Warn, machine(4, 16, 451, None));
        check_with(configured, id, Verdict::Ok, machine(8, 32, 760, None));
        // The larger of the configured and the measured load counts.
        let seen = machine(8, 32, 760, load(9000, 1.0, 1));
        check_with(configured, id, Verdict::Warn, seen);
        let finding = finding_of("", id, machine(2, 8, 151, load(101, 10.0, 10)));
        assert!(finding.advice.contains("and 250 synced writes/s"), "{finding:?}");
    }
}
