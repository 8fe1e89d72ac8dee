//! Tests of the verdicts, and the fixtures that the other checks share.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::checks::baseline::{Baseline, Percentiles};
use crate::checks::data::DataState;
use crate::checks::firewall::Firewall;
use crate::checks::fsync::FsyncRound;
use crate::checks::machine::{Machine, Virtualization};
use crate::checks::measure_error::MeasureError;
use crate::checks::ports::{Port, PortUse};
use crate::checks::updates::SecurityUpdates;
use crate::config::ByteSize;
use crate::desired::space::DiskUsage;
use crate::host::clock::sync::ClockSync;
use crate::host::disk::device::{Filesystem, LeafDevice, LeafKind, PathStorage, Scheduler};
use crate::host::network::admission::Filter;

const DEV: &str = "profile = \"dev\"\n";

/// A host without any problem.
pub(in crate::checks) fn healthy_host() -> Measurements {
    Measurements {
        unix_seconds: 1_800_000_000,
        wal_storage: Ok(PathStorage {
            filesystem: Filesystem::InPlace("ext4"),
            mount: None,
            leaves: vec![leaf(LeafKind::LocalSsd)],
        }),
        data_storage: None,
        is_data_disk_pending: false,
        fast_commit: None,
        fsync_rounds: Ok(vec![round(2); 3]),
        commits: Ok(vec![round(2); 3]),
        baseline: None,
        space: Ok(DiskUsage::example(ByteSize::from_gib(50), ByteSize::from_bytes(0))),
        machine: Machine {
            memory: Some(ByteSize::from_gib(8)),
            swaps: Some(Vec::new()),
            huge_pages: Some("madvise".to_owned()),
            cpus: Some(4),
            nofile_max: Some(1 << 20),
            kernel: Some((6, 1)),
            systemd: Some(252),
            mount_namespaces_max: Some(1000),
            governors: BTreeMap::new(),
            virtualization: Some(Virtualization::BareMetal),
            is_physical: true,
            memory_limit: None,
            time_service: None,
        },
        clock: ClockSync::Synchronised,
        ports: Some(vec![Port {
            number: 2379,
            usage: PortUse::Free,
        }]),
        firewall: Firewall::Open,
        data: DataState::Empty,
        peers: Vec::new(),
        names: Vec::new(),
        own_addresses: BTreeSet::new(),
        host_name: None,
        srv: None,
        certificates: None,
        load: None,
        updates: Ok(SecurityUpdates {
            packages: Vec::new(),
            lists_date: 1_800_000_000,
        }),
        reboot_reason: None,
        kernel_problem: None,
    }
}

fn leaf(kind: LeafKind) -> LeafDevice {
    LeafDevice {
        name: "sda".to_owned(),
        kind,
        evidence: "a test".to_owned(),
        scheduler: Some(scheduled("none")),
    }
}

fn scheduled(word: &str) -> Scheduler {
    Scheduler {
        active: word.to_owned(),
        available: vec!["none".to_owned(), word.to_owned()],
    }
}

fn round(p99_millis: u64) -> FsyncRound {
    let p99 = Duration::from_millis(p99_millis);
    FsyncRound {
        writes: 1000,
        p50: p99,
        p99,
        max: p99,
        total: p99 * 1000,
    }
}

#[track_caller]
pub(in crate::checks) fn check(id: CheckId, expected: Verdict, change: impl FnOnce(&mut Measurements)) {
    check_with("", id, expected, change);
}

#[track_caller]
pub(in crate::checks) fn check_with(
    config: &str,
    id: CheckId,
    expected: Verdict,
    change: impl FnOnce(&mut Measurements),
) {
    let finding = finding_of(config, id, change);
    assert_eq!(finding.verdict, expected, "{finding:?}");
    // Every warning and failure has advice.
    let needs_advice = matches!(finding.verdict, Verdict::Warn | Verdict::Fail);
    assert!(!needs_advice || !finding.advice.is_empty(), "{finding:?}");
}

pub(in crate::checks) fn finding_of(config: &str, id: CheckId, change: impl FnOnce(&mut Measurements)) -> Finding {
    let spec = crate::config::parse(config, None).expect("configuration");
    let mut measured = healthy_host();
    change(&mut measured);
    evaluate(&spec, &measured)
        .into_iter()
        .find(|finding| finding.id == id)
        .expect("every check")
}

fn storage_mut(measured: &mut Measurements) -> &mut PathStorage {
    measured.wal_storage.as_mut().expect("known storage")
}

#[test]
fn healthy_host_passes_all_checks() {
    let findings = evaluate(&Spec::defaults(Profile::Prod), &healthy_host());
    let bad = |finding: &&Finding| finding.verdict != Verdict::Ok && finding.id != CheckId::DiskShared;
    assert_eq!(findings.iter().find(bad), None);
}

#[test]
fn worst_device_in_the_stack_determines_the_verdict() {
    let id = CheckId::DiskDevice;
    let with = |kind| move |measured: &mut Measurements| storage_mut(measured).leaves.push(leaf(kind));
    check(id, Verdict::Ok, with(LeafKind::LocalSsd));
    check(id, Verdict::Unknown, with(LeafKind::Unknown));
    check(id, Verdict::Warn, with(LeafKind::LocalRotational));
    check(id, Verdict::Ok, with(LeafKind::LocalEphemeral));
    check(id, Verdict::Fail, with(LeafKind::Remote));
    check(id, Verdict::Fail, with(LeafKind::Memory));
    let accepted = "[preflight]\naccept_network_storage = true\n";
    check_with(accepted, id, Verdict::Skip, with(LeafKind::Remote));
    check_with(accepted, id, Verdict::Fail, with(LeafKind::Memory));
    check(id, Verdict::Unknown, |measured| {
        storage_mut(measured).leaves.clear();
    });
    check(id, Verdict::Unknown, |measured| {
        measured.wal_storage = Err(std::io::Error::other("no").into());
    });
}

#[test]
fn ephemeral_disk_fails_without_a_copy_on_another_system() {
    let id = CheckId::DiskEphemeral;
    let cloud = |measured: &mut Measurements| {
        storage_mut(measured).leaves.push(leaf(LeafKind::LocalEphemeral));
    };
    check(id, Verdict::Ok, |_| {});
    check(id, Verdict::Fail, cloud);
    let bucket = "backup.remote = { kind = 's3', endpoint = 'https://s3.example.net', bucket = 'backups', \
                  region = 'us-east-1', credentials = 'credential:s3', encrypt_to = [] }";
    check_with(bucket, id, Verdict::Warn, cloud);
    let cluster = include_str!("../../../tests/golden/static-five/config.toml");
    check_with(cluster, id, Verdict::Warn, cloud);
    let without = "[backup]\nenabled = false\n";
    check_with(without, id, Verdict::Fail, cloud);
    check_with(without, id, Verdict::Ok, |_| {});
    check(id, Verdict::Unknown, |m| {
        m.wal_storage = Err(std::io::Error::other("no").into());
    });
}

#[test]
fn fair_queueing_scheduler_warns() {
    let id = CheckId::DiskScheduler;
    let with = |word| {
        move |measured: &mut Measurements| {
            let mut leaf = leaf(LeafKind::LocalSsd);
            leaf.scheduler = Some(scheduled(word));
            storage_mut(measured).leaves.push(leaf);
        }
    };
    for word in ["none", "mq-deadline", "kyber"] {
        check(id, Verdict::Ok, with(word));
    }
    check(id, Verdict::Warn, with("bfq"));
    check(id, Verdict::Warn, with("cfq"));
    check(id, Verdict::Unknown, |m| {
        storage_mut(m).leaves[0].scheduler = None;
    });
}

#[test]
fn power_saving_governor_warns_on_bare_metal() {
    let id = CheckId::CpuGovernor;
    let with = |word: &'static str, virtualization: Virtualization| {
        move |m: &mut Measurements| {
            m.machine.governors = BTreeMap::from([("cpu0".to_owned(), word.to_owned())]);
            m.machine.virtualization = Some(virtualization);
        }
    };
    check(id, Verdict::Ok, |_| {});
    for word in ["performance", "schedutil"] {
        check(id, Verdict::Ok, with(word, Virtualization::BareMetal));
    }
    for word in ["powersave", "ondemand", "conservative"] {
        check(id, Verdict::Warn, with(word, Virtualization::BareMetal));
        let machine = Virtualization::Machine("kvm".to_owned());
        check(id, Verdict::Ok, with(word, machine));
    }
}

#[test]
fn container_without_memory_limit_warns() {
    let id = CheckId::SystemVirtual;
    let with = |virtualization, limit: Option<u64>| {
        move |m: &mut Measurements| {
            m.machine.virtualization = virtualization;
            m.machine.memory_limit = limit.map(ByteSize::from_gib);
        }
    };
    let container = || Some(Virtualization::Container("docker".to_owned()));
    check(id, Verdict::Ok, with(Some(Virtualization::BareMetal), None));
    let machine = Virtualization::Machine("kvm".to_owned());
    check(id, Verdict::Ok, with(Some(machine), None));
    check(id, Verdict::Ok, with(container(), Some(4)));
    check(id, Verdict::Warn, with(container(), None));
    check(id, Verdict::Unknown, with(None, None));
}

#[test]
fn skip_expires_after_its_until_date() {
    let id = CheckId::DiskFilesystem;
    let tmpfs = |m: &mut Measurements| {
        storage_mut(m).filesystem = Filesystem::Memory("tmpfs");
        // This timestamp is on 2027-01-15.
        m.unix_seconds = 1_800_000_000;
    };
    let skip = |until: &str| {
        format!("[preflight]\nskip = [{{ name = \"disk.filesystem\", reason = \"a toy\", until = {until} }}]\n")
    };
    check_with(&skip("2027-01-15"), id, Verdict::Skip, tmpfs);
    check_with(&skip("2027-01-14"), id, Verdict::Fail, tmpfs);
    let expired_in_dev = format!("{DEV}{}", skip("2027-01-14"));
    check_with(&expired_in_dev, id, Verdict::Warn, tmpfs);
    let finding = finding_of(&skip("2027-01-14"), id, tmpfs);
    assert!(
        finding.advice.ends_with("skipped until 2027-01-14: a toy"),
        "{finding:?}"
    );
    let finding = finding_of(&skip("2027-01-15"), id, tmpfs);
    assert_eq!(finding.advice, "skipped: a toy, until 2027-01-15");
}

#[test]
fn skip_argument_needs_check_name_and_reason() {
    use crate::config::SkippedCheck;
    let skip = SkippedCheck::from_argument("disk.device= a local SSD = here").expect("skip");
    assert_eq!(
        (skip.id, skip.reason.as_str()),
        (CheckId::DiskDevice, "a local SSD = here")
    );
    let error = |text| SkippedCheck::from_argument(text).expect_err("refused");
    assert!(error("disk.devize=x").contains("\"disk.device\""));
    assert!(error("disk.device").contains("reason"));
    assert!(error("disk.device= ").contains("reason"));
}

#[test]
fn file_system_type_determines_verdict() {
    let id = CheckId::DiskFilesystem;
    let with = |filesystem| move |measured: &mut Measurements| storage_mut(measured).filesystem = filesystem;
    check(id, Verdict::Ok, with(Filesystem::InPlace("xfs")));
    check(id, Verdict::Warn, with(Filesystem::CopyOnWrite("btrfs")));
    check(id, Verdict::Fail, with(Filesystem::Memory("tmpfs")));
    check(id, Verdict::Fail, with(Filesystem::Network("nfs")));
    check(id, Verdict::Fail, with(Filesystem::Overlay));
    check(id, Verdict::Unknown, with(Filesystem::Fuse));
    check(id, Verdict::Fail, |measured| {
        measured.fast_commit = Some(fast_commit::Affected {
            device: "vdb1".to_owned(),
            kernel: "5.10.0-8-amd64".to_owned(),
        });
    });
    // The log has its own disk, and the database is on network storage.
    check(id, Verdict::Fail, |measured| {
        let mut elsewhere = storage_mut(measured).clone();
        elsewhere.filesystem = Filesystem::Network("nfs");
        measured.data_storage = Some(Ok(elsewhere));
    });
}

#[test]
fn median_fsync_p99_has_warn_and_fail_thresholds() {
    let id = CheckId::DiskFsyncP99;
    let with = |p99: [u64; 3]| {
        move |measured: &mut Measurements| {
            measured.fsync_rounds = Ok(p99.into_iter().map(round).collect());
        }
    };
    check(id, Verdict::Ok, with([9, 10, 400]));
    check(id, Verdict::Warn, with([11, 11, 2]));
    check(id, Verdict::Warn, with([150, 150, 150]));
    check(id, Verdict::Fail, with([151, 151, 2]));
    check(id, Verdict::Unknown, |measured| {
        measured.fsync_rounds = Err(std::io::Error::other("denied").into());
    });
    let stricter = "[preflight]\nfsync_p99_warn = \"1ms\"\nfsync_p99_fail = \"5ms\"\n";
    check_with(stricter, id, Verdict::Fail, with([6, 6, 6]));
    // An instant sync suggests a volatile write cache.
    check(id, Verdict::Warn, with([0, 0, 0]));
}

#[test]
fn fsync_rate_has_warn_and_fail_thresholds() {
    let id = CheckId::DiskFsyncIops;
    let with = |millis| move |measured: &mut Measurements| measured.fsync_rounds = Ok(vec![round(millis); 3]);
    check(id, Verdict::Ok, with(2));
    check(id, Verdict::Warn, with(3));
    check(id, Verdict::Warn, with(20));
    check(id, Verdict::Fail, with(21));
}

#[test]
fn space_and_memory_thresholds_scale_with_quota() {
    let available = |gib| {
        move |measured: &mut Measurements| {
            measured.space = Ok(DiskUsage::example(ByteSize::from_gib(gib), ByteSize::from_bytes(0)));
        }
    };
    check(CheckId::DiskFree, Verdict::Ok, available(11));
    check(CheckId::DiskFree, Verdict::Warn, available(10));
    check(CheckId::DiskFree, Verdict::Warn, available(4));
    check(CheckId::DiskFree, Verdict::Fail, available(3));
    let memory = |mib| {
        move |measured: &mut Measurements| {
            measured.machine.memory = Some(ByteSize::from_mib(mib));
        }
    };
    check(CheckId::MemoryTotal, Verdict::Ok, memory(3072));
    check(CheckId::MemoryTotal, Verdict::Warn, memory(3071));
    check(CheckId::MemoryTotal, Verdict::Warn, memory(1024));
    check(CheckId::MemoryTotal, Verdict::Fail, memory(1023));
}

#[test]
fn quota_warns_above_16_gib_and_fails_if_too_large_for_the_disk() {
    let id = CheckId::Quota;
    let quota = |text: &str| format!("[storage]\nquota = \"{text}\"\n");
    let with = |gib: u64| {
        move |measured: &mut Measurements| {
            measured.machine.memory = Some(ByteSize::from_gib(gib));
        }
    };
    check_with(&quota("16GiB"), id, Verdict::Ok, with(64));
    check_with(&quota("17GiB"), id, Verdict::Warn, with(64));
    check_with(&quota("51GiB"), id, Verdict::Fail, with(64));
    check_with(&quota("16GiB"), CheckId::MemoryTotal, Verdict::Warn, with(20));
    check_with(&quota("16GiB"), CheckId::MemoryTotal, Verdict::Ok, with(21));
}

#[test]
fn defaults_pass_on_a_machine_with_2_gib() {
    let mut measured = healthy_host();
    measured.machine.memory = Some(ByteSize::from_mib(1_930));
    let findings = evaluate(&Spec::defaults(Profile::Prod), &measured);
    assert!(
        findings.iter().all(|finding| finding.verdict != Verdict::Fail),
        "{findings:?}"
    );
}

#[test]
fn bad_machine_settings_are_reported() {
    check(CheckId::CpuCount, Verdict::Warn, |m| {
        m.machine.cpus = Some(1);
    });
    check(CheckId::MemorySwap, Verdict::Warn, |m| {
        m.machine.swaps = Some(vec!["/swapfile".to_owned()]);
    });
    check(CheckId::MemorySwap, Verdict::Unknown, |m| {
        m.machine.swaps = None;
    });
    check(CheckId::MemoryHugePages, Verdict::Warn, |m| {
        m.machine.huge_pages = Some("always".to_owned());
    });
    check(CheckId::LimitNofile, Verdict::Warn, |m| {
        m.machine.nofile_max = Some(65_535);
    });
    check(CheckId::LimitNofile, Verdict::Fail, |m| {
        m.machine.nofile_max = Some(4_095);
    });
    check(CheckId::ClockSync, Verdict::Warn, |m| {
        m.clock = ClockSync::NotSynchronised;
    });
    check(CheckId::ClockSync, Verdict::Unknown, |m| {
        m.clock = ClockSync::Unknown;
    });
    check(CheckId::SystemSystemd, Verdict::Fail, |m| {
        m.machine.systemd = None;
    });
    check(CheckId::SystemSystemd, Verdict::Fail, |m| {
        m.machine.mount_namespaces_max = Some(0);
    });
    check(CheckId::SystemSystemd, Verdict::Warn, |m| {
        m.machine.systemd = Some(248);
    });
    check(CheckId::SystemSystemd, Verdict::Warn, |m| {
        m.machine.kernel = Some((4, 18));
    });
}

#[test]
fn taken_port_firewall_and_bad_data_dir_are_reported() {
    let number = 2379;
    let port = |usage| move |m: &mut Measurements| m.ports = Some(vec![Port { number, usage }]);
    check(CheckId::NetPorts, Verdict::Ok, port(PortUse::Ours));
    let taken = PortUse::Taken("etcd".to_owned());
    check(CheckId::NetPorts, Verdict::Fail, port(taken));
    check(CheckId::NetPorts, Verdict::Unknown, |m| m.ports = None);
    let firewall = |found| move |m: &mut Measurements| m.firewall = found;
    let id = CheckId::NetFirewall;
    check(
        id,
        Verdict::Warn,
        firewall(Firewall::Closed(Filter::Ruleset, vec![2380])),
    );
    check(
        id,
        Verdict::Unknown,
        firewall(Firewall::Unreadable("no access".to_owned())),
    );
    for (state, expected) in [
        (DataState::Member, Verdict::Ok),
        (DataState::Incomplete("the log"), Verdict::Fail),
        (DataState::NotADatabase, Verdict::Fail),
        (DataState::Unreadable, Verdict::Unknown),
    ] {
        check(CheckId::DataState, expected, |m| m.data = state);
    }
}

#[test]
fn dev_profile_and_skip_override_a_failure() {
    let id = CheckId::DiskFilesystem;
    let tmpfs = |m: &mut Measurements| storage_mut(m).filesystem = Filesystem::Memory("tmpfs");
    check_with(DEV, id, Verdict::Warn, tmpfs);
    let skip = "[preflight]\nskip = [{ name = \"disk.filesystem\", reason = \"a toy\" }]\n";
    check_with(skip, id, Verdict::Skip, tmpfs);
    // A check that passes is not reported as skipped.
    check_with(skip, id, Verdict::Ok, |_| {});
}

#[test]
fn disk_that_cannot_be_seen_is_not_determined() {
    let in_guest = |kind| {
        move |measured: &mut Measurements| {
            measured.machine.is_physical = false;
            storage_mut(measured).leaves = vec![leaf(kind)];
        }
    };
    for id in [CheckId::DiskDevice, CheckId::DiskEphemeral] {
        check(id, Verdict::Unknown, in_guest(LeafKind::LocalSsd));
        check(id, Verdict::Unknown, in_guest(LeafKind::Unknown));
        check(id, Verdict::Unknown, |measured| storage_mut(measured).leaves.clear());
    }
    check(CheckId::DiskDevice, Verdict::Ok, in_guest(LeafKind::LocalEphemeral));
    check(CheckId::DiskEphemeral, Verdict::Ok, in_guest(LeafKind::Remote));
    check(CheckId::DiskEphemeral, Verdict::Fail, in_guest(LeafKind::Memory));
}

#[test]
fn required_check_is_ok_or_fails_whatever_overrides_it() {
    let mut doubtful = healthy_host();
    storage_mut(&mut doubtful).leaves = vec![leaf(LeafKind::Unknown)];
    storage_mut(&mut doubtful).filesystem = Filesystem::CopyOnWrite("btrfs");
    doubtful.fsync_rounds = Err(MeasureError::Skipped);
    doubtful.machine.systemd = None;

    // Only the database is on the network, not its log.
    let mut remote = healthy_host();
    remote.data_storage = Some(remote.wal_storage.clone().map(|storage| PathStorage {
        leaves: vec![leaf(LeafKind::Remote)],
        ..storage
    }));

    let verdicts = |config: &str, measured| {
        let spec = crate::config::parse(config, None).expect(config);
        Vec::from_iter(evaluate(&spec, measured).iter().map(|finding| finding.verdict))
    };
    for measured in [&healthy_host(), &doubtful, &remote] {
        let plain = verdicts("", measured);
        for (index, id) in CheckId::ALL.into_iter().enumerate() {
            let skip = format!("preflight.skip = [{{ name = '{id}', reason = 'r' }}]");
            for leniency in ["", DEV, &skip, "preflight.accept_network_storage = true"] {
                let mut expected = verdicts(leniency, measured);
                expected[index] = match plain[index] {
                    Verdict::Ok => Verdict::Ok,
                    _ => Verdict::Fail,
                };
                let config = format!("preflight.require = ['{id}']\n{leniency}");
                assert_eq!(verdicts(&config, measured), expected, "{config}");
            }
        }
    }
}

#[test]
fn probes_run_for_every_required_check_that_depends_on_them() {
    let spec = Spec::defaults(Profile::Prod);
    let mut probed = healthy_host();
    let percentiles = Some(Percentiles { p50_us: 1, p99_us: 1 });
    probed.baseline = Some(Baseline {
        unix_seconds: 0,
        sync: percentiles,
        commit: percentiles,
    });
    probed.fsync_rounds = Ok(vec![round(100); 3]);
    let unprobed = Measurements {
        fsync_rounds: Err(MeasureError::Skipped),
        commits: Err(MeasureError::Skipped),
        ..probed.clone()
    };
    for (with, without) in evaluate(&spec, &probed).iter().zip(evaluate(&spec, &unprobed)) {
        assert_eq!(with.id.needs_disk_probes(), *with != without, "{}", with.id);
    }
}

#[test]
fn speed_of_another_disk_meets_no_requirement() {
    let required = "preflight.require = ['disk.device', 'disk.fsync_p99']";
    let pending = |measured: &mut Measurements| measured.is_data_disk_pending = true;
    check_with(required, CheckId::DiskFsyncP99, Verdict::Fail, pending);
    check_with(required, CheckId::DiskDevice, Verdict::Ok, pending);
}

#[test]
fn latency_limit_below_a_millisecond_is_enforced() {
    let with = |micros| {
        move |measured: &mut Measurements| {
            let p99 = Duration::from_micros(micros);
            measured.fsync_rounds = Ok(vec![FsyncRound { p99, ..round(0) }; 3]);
        }
    };
    let limit = "preflight.fsync_p99_fail = '500us'";
    check_with(limit, CheckId::DiskFsyncP99, Verdict::Ok, with(500));
    check_with(limit, CheckId::DiskFsyncP99, Verdict::Fail, with(501));
}
