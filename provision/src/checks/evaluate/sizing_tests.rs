//! What the sizing model advises must pass the checks.

use super::evaluate;
use super::tests::healthy_host;
use crate::checks::finding::Verdict;
use crate::checks::fsync::FsyncRound;
use crate::config::{ByteSize, CheckId, Profile, Spec};
use crate::desired::sizing::{KubernetesNodes, fitting_quota, nominal_memory};
use crate::desired::space::DiskUsage;

/// `sizes` are the memory, the disk and the existing database in MiB. `not_ok` are the expected findings.
#[track_caller]
fn check(sizes: [u64; 3], quota: &str, not_ok: &[(CheckId, Verdict)]) {
    let [memory, disk, database] = sizes.map(ByteSize::from_mib);
    let mut measured = healthy_host();
    measured.machine.memory = Some(memory);
    measured.space = Ok(DiskUsage::example(disk, database));
    let found = fitting_quota(
        Some(memory),
        measured.space.as_ref().ok(),
        &Spec::defaults(Profile::Prod),
    );
    assert_eq!(found.to_string(), quota);
    let config = format!("[storage]\nquota = \"{quota}\"\n");
    let spec = crate::config::parse(&config, None).expect("configuration");
    let ids = [CheckId::DiskFree, CheckId::MemoryTotal, CheckId::Quota];
    let verdicts: Vec<_> = evaluate(&spec, &measured)
        .into_iter()
        .map(|finding| (finding.id, finding.verdict))
        .filter(|(id, verdict)| ids.contains(id) && *verdict != Verdict::Ok)
        .collect();
    assert_eq!(verdicts, not_ok);
}

#[test]
fn fitting_quota_passes_the_checks() {
    check([64_000, 500_000, 0], "2GiB", &[]);
    check([1_970, 7_000, 0], "768MiB", &[]);
    check([64_000, 7_000, 0], "896MiB", &[]);
    check([64_000, 2_000, 0], "256MiB", &[]);
    check([960, 7_000, 0], "256MiB", &[(CheckId::MemoryTotal, Verdict::Warn)]);
}

#[test]
fn fitting_quota_exceeds_existing_database() {
    check([1_970, 50_000, 100], "768MiB", &[]);
    check([64_000, 500_000, 4_096], "5GiB", &[]);
    check(
        [1_970, 50_000, 1_000],
        "1280MiB",
        &[(CheckId::MemoryTotal, Verdict::Warn)],
    );
}

#[test]
fn advised_settings_pass_the_checks_on_the_described_machine() {
    for seed in 0..100 {
        let mut random = fastrand::Rng::with_seed(seed);
        let nodes: KubernetesNodes = random.u32(1..9_000).to_string().parse().expect("valid");
        let mut workload = nodes.workload();
        workload.clients = random.usize(0..2_000);
        if random.bool() {
            workload.record.history = None;
        }
        let advice = workload.advise(0.1 + 1.9 * random.f64());

        let cluster = if random.bool() { "cluster.mode = 'unset'" } else { "" };
        let text = format!("{}\n{cluster}", advice.settings().join("\n"));
        let spec = crate::config::parse(&text, None).expect("valid settings");

        // The machine has no more than the advice says, and its kernel reserves as much memory as any.
        let mut measured = healthy_host();
        let memory = nominal_memory(advice.memory(&spec));
        measured.machine.memory = Some(ByteSize::from_bytes(memory.bytes() / 8 * 7));
        measured.machine.cpus = Some(advice.class.cpus);
        let capacity = advice.capacity(&DiskUsage::of_new_host(), &spec);
        let mut space = DiskUsage::example(capacity, ByteSize::from_bytes(0));
        space.file_system.size = capacity;
        measured.space = Ok(space);
        let (each, total) = (std::time::Duration::from_millis(1), std::time::Duration::from_secs(1));
        let round = FsyncRound {
            writes: advice.class.syncs as usize,
            p50: each,
            p99: each,
            max: each,
            total,
        };
        measured.fsync_rounds = Ok(vec![round; 3]);

        let sized = [
            CheckId::DiskFree,
            CheckId::MemoryTotal,
            CheckId::Quota,
            CheckId::CpuCount,
            CheckId::SystemSizing,
        ];
        for finding in evaluate(&spec, &measured) {
            let is_expected = finding.verdict == Verdict::Ok || !sized.contains(&finding.id);
            assert!(is_expected && finding.verdict != Verdict::Fail, "{text}: {finding:?}");
        }
    }
}
