//! Whole screens for made-up loads. `tests/it/size.rs` measures real members.

use sizing::{DAY, HistoryPolicy, LoadRecord, LoadSample, RecordTotal};

use super::measure::{Machine, MemberLoad};
use super::render::render;
use super::result::{Host, Sizing, Source};
use crate::config::{ByteSize, Spec};
use crate::desired::space::DiskUsage;

const MIB: u64 = 1 << 20;

/// Records of 1,000 bytes: 300 MiB at first, `growth` bytes more each second, and `updates` each second.
fn member(seconds: f64, growth: u64, updates: u64) -> MemberLoad {
    let total = |bytes: u64| {
        let records = bytes / 1000;
        Some(RecordTotal { records, bytes })
    };
    let sample = |second: u64| {
        let (live, past) = (300 * MIB + growth * second, updates * 1000 * 3600);
        let written = (growth + updates * 1000) * second;
        LoadSample {
            millis: second * 1000,
            live: total(live),
            past: total(past),
            used_bytes: (live + past) / 10 * 11,
            written: total(written),
            revisions: written / 1000,
            requests: 0,
        }
    };
    let samples = Vec::from_iter((0..=10).map(|tenth| sample(seconds as u64 * tenth / 10)));
    let used_bytes = samples[10].used_bytes;
    let history = HistoryPolicy {
        periodic_millis: 3_600_000,
        early_millis: Some(300_000),
        ..HistoryPolicy::default()
    };
    MemberLoad {
        record: LoadRecord {
            samples,
            quota: 2048 * MIB,
            file_bytes: used_bytes + 40 * MIB,
            used_bytes,
            history: Some(history),
            has_space_alarm: false,
        },
        requests_per_second: Some(updates as f64),
        is_watched: false,
    }
}

fn spec() -> Spec {
    crate::config::parse("cluster.mode = 'unset'", None).expect("valid")
}

fn host(name: &str, memory_mib: u64, syncs: Result<f64, &str>) -> Host {
    let machine = Machine {
        memory: Some(ByteSize::from_mib(memory_mib)),
        cpus: Some(2),
        disks: Ok(vec![DiskUsage::example(
            ByteSize::from_gib(100),
            ByteSize::from_mib(300),
        )]),
        syncs_per_second: syncs.map_err(str::to_owned),
        clients: (0..20).map(|host| [10, 0, 0, host].into()).collect(),
    };
    Host {
        name: name.to_owned(),
        spec: spec(),
        machine: Ok(machine),
    }
}

#[test]
fn screens_match_their_golden_file() {
    let named = |name: &str, load: MemberLoad| (name.to_owned(), Ok(load));
    let healthy = || Vec::from(["db-1", "db-2", "db-3"].map(|name| host(name, 3_900, Ok(900.0))));
    let all = |load: MemberLoad| Vec::from(["db-1", "db-2", "db-3"].map(|name| named(name, load.clone())));

    let unreachable = Host {
        machine: Err("db-3: ssh cannot connect".to_owned()),
        ..host("db-3", 0, Ok(0.0))
    };
    let partial = (
        vec![
            ("db-1".to_owned(), Err("no member responds".to_owned())),
            named("db-2", member(300.0, 20_000, 5)),
        ],
        vec![
            host("db-1", 1_900, Ok(90.0)),
            host("db-2", 3_900, Err("not measured")),
            unreachable,
        ],
    );
    let mut etcd = member(60.0, 0, 50);
    etcd.is_watched = true;
    etcd.record.history = None;
    etcd.record.file_bytes *= 3;

    let mut full = etcd.clone();
    full.record.has_space_alarm = true;

    let cases = [
        ("a month of growth", (all(member(31.0 * DAY, 20, 15)), healthy()), 2.0),
        ("much history", (all(member(9.0 * DAY, 0, 100)), healthy()), 2.0),
        ("too much data", (all(member(31.0 * DAY, 400, 1)), healthy()), 2.0),
        ("a full etcd", (vec![named("etcd-1", full)], Vec::new()), 1.0),
        ("five minutes, with failures", partial, 1.0),
        ("etcd", (vec![named("https://10.0.0.1:2379", etcd)], Vec::new()), 1.5),
    ];
    let mut screens = Vec::from(cases.map(|(name, (members, hosts), growth)| {
        let source = Source::of_members(spec(), members, hosts).expect("a member");
        (name, render(&Sizing::new(&source, growth)))
    }));
    let kubernetes = Source::of_kubernetes(spec(), "1000".parse().expect("valid"));
    screens.push(("Kubernetes", render(&Sizing::new(&kubernetes, 1.0))));

    let text = String::from_iter(
        screens
            .iter()
            .map(|(name, screen)| format!("==== {name}\n{screen}\n\n")),
    );
    golden::check_file(
        concat!(env!("CARGO_MANIFEST_DIR"), "/src/size/screens.txt").as_ref(),
        &text,
    );

    let guide = include_str!("../../../docs/guides/sizing.md");
    assert!(guide.contains(&screens[0].1), "the guide lacks:\n{}", screens[0].1);
}
