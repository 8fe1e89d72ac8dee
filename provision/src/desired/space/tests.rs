use std::sync::LazyLock;

use super::*;

const MIB: u64 = 1 << 20;
static DEFAULTS: LazyLock<Spec> = LazyLock::new(|| spec(""));

impl DiskUsage {
    /// A disk for the server and its backups, with only a database on it.
    pub(crate) fn example(capacity: ByteSize, database: ByteSize) -> DiskUsage {
        DiskUsage {
            file_system: FileSystem {
                size: ByteSize::from_gib(100).max(capacity),
                used: database,
                available: ByteSize::from_bytes(capacity.bytes() - database.bytes()),
                has_free_inodes: true,
                reserved: Some(0),
            },
            database: Some(database),
            ..DiskUsage::of_new_host()
        }
    }
}

fn disk(capacity_mib: u64, database_mib: u64) -> DiskUsage {
    DiskUsage::example(ByteSize::from_mib(capacity_mib), ByteSize::from_mib(database_mib))
}

/// The same disk, of whose capacity backups have taken `mib`.
fn with_backups(mut usage: DiskUsage, mib: u64) -> DiskUsage {
    usage.backups = Some(ByteSize::from_mib(mib));
    usage.file_system.available = ByteSize::from_bytes(usage.file_system.available.bytes() - mib * MIB);
    usage
}

impl Shares {
    fn missing_to_keep(&self, reserved: u64) -> u64 {
        self.stored.saturating_sub(self.limit(reserved))
    }
}

fn spec(text: &str) -> Spec {
    crate::config::parse(text, None).expect("a configuration")
}

#[test]
fn server_gets_its_quota_reserve_and_log_first() {
    let rest = |text| disk(10_000, 300).divide(&spec(text)).rest / MIB;
    assert_eq!(rest(""), 10_000 - 2560 - 704);
    assert_eq!(rest("storage.quota_guard = false"), 10_000 - 2048 - 704);
}

#[test]
fn small_store_gets_backups_and_drills_on_a_disk_of_any_size() {
    let spec = spec("");
    for capacity in 400..10_000 {
        let shares = disk(capacity, 16).divide(&spec);
        assert_eq!(
            with_backups(disk(capacity, 16), 7 * 16)
                .divide(&spec)
                .missing_to_keep(0),
            0,
            "{capacity}"
        );
        assert_eq!(shares.missing_to_run(16 * MIB), 0, "{capacity}");
        assert_eq!(
            shares.missing_to_run(drill_space(&spec.backup, ByteSize::from_mib(16)).bytes()),
            0,
            "{capacity}"
        );
    }
}

#[test]
fn jobs_leave_the_whole_need_on_every_disk_that_passes_the_checks() {
    let spec = spec("");
    for capacity in (4096..20_000).step_by(64) {
        let shares = with_backups(disk(capacity, 1000), capacity - 2560 - 704 + 1).divide(&spec);
        assert_eq!(shares.missing_to_keep(0), MIB);
    }
}

#[test]
fn more_space_or_a_lower_quota_never_costs_a_backup() {
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..50_000 {
        let scale = 1 << random.u32(4..16);
        let mut mib = || random.u64(0..scale);
        let (database, log, stored, free, more) = (mib(), mib() % 704, mib(), mib(), mib() / (1 + mib() % 100));
        let (quota, lower, wanted) = (16 + mib(), mib(), mib() * MIB);
        let (is_own_disk, is_cluster) = (random.u8(..4) == 0, random.bool());

        let missing = |free: u64, quota: u64| {
            let mut usage = with_backups(disk(database + stored + free, database), stored);
            usage.log = Some(ByteSize::from_mib(log));
            if is_own_disk {
                (usage.database, usage.log) = (None, None);
            }
            let mut spec = Spec {
                quota: ByteSize::from_mib(quota),
                ..DEFAULTS.clone()
            };
            if is_cluster {
                spec.cluster = Cluster::Unset;
            }
            let shares = usage.divide(&spec);
            [
                shares.missing_to_keep(0),
                shares.missing_to_keep(wanted),
                shares.missing_to_run(wanted),
            ]
        };
        let before = missing(free, quota + lower);
        for after in [missing(free + more, quota + lower), missing(free, quota)] {
            let is_no_worse = before.iter().zip(after).all(|(before, after)| after <= *before);
            assert!(
                is_no_worse,
                "{before:?} {after:?}: {database} {log} {stored} {free} {more} {quota} {lower}"
            );
        }
    }
}

#[test]
fn space_that_root_has_taken_from_its_reserve_is_missing_too() {
    let mut usage = with_backups(disk(1000, 0), 1000);
    (usage.database, usage.log) = (None, None);
    usage.file_system.used = ByteSize::from_bytes(usage.file_system.size.bytes() - 10 * MIB);
    usage.file_system.reserved = Some(50 * MIB);
    assert_eq!(usage.divide(&DEFAULTS).missing_to_run(4 * MIB), (40 + 16 + 4) * MIB);
}

#[test]
fn recommended_capacity_allows_backups_and_drills_up_to_the_hard_limit() {
    let configurations = [
        "",
        "storage.quota_guard = false",
        "backup.archive.enabled = false",
        include_str!("../../../tests/golden/fleet/config.toml"),
        include_str!("../../../tests/golden/static-five/config.toml"),
    ];
    for text in configurations {
        for quota in [16, 100, 2048, 8192].map(ByteSize::from_mib) {
            let spec = Spec { quota, ..spec(text) };
            let beyond_limit = spec.database_limit().plus(ByteSize::from_mib(1));
            for database in [quota, spec.database_limit(), beyond_limit] {
                for log in [0, LOG_USUAL, LOG_MAX] {
                    check_jobs_on_recommended_disk(&spec, database, log);
                }
            }
        }
    }
}

/// The disk has the server's files and one backup. Both the next backup and a drill must be able to run.
#[track_caller]
fn check_jobs_on_recommended_disk(spec: &Spec, database: ByteSize, log: u64) {
    let mut usage = DiskUsage::example(disk(0, 0).recommended_capacity(spec), database);
    usage.log = Some(ByteSize::from_bytes(log));
    usage.backups = Some(database);
    usage.file_system.available = ByteSize::from_bytes(usage.file_system.available.bytes() - log - database.bytes());

    let shares = usage.divide(spec);
    let missing = [
        shares.missing_to_run(database.bytes()),
        shares.missing_to_run(drill_space(&spec.backup, database).bytes()),
    ];
    assert_eq!(missing, [0, 0], "quota {}: {usage:?}", spec.quota);
    if spec.backup.archive.enabled && database <= spec.quota {
        assert_eq!(shares.missing(recovery_space(database).plus(DATABASE_STEP).bytes()), 0);
    }
}

#[test]
fn number_and_size_of_backups_follow_the_capacity() {
    let spec = spec("");
    let recommended = disk(0, 0).recommended_capacity(&spec).bytes() / MIB;
    let counts = [4096, recommended, recommended + 23 * 2048].map(|capacity| disk(capacity, 0).backups_at_quota(&spec));
    assert_eq!(counts, [0, 1, 24]);
    assert_eq!(disk(4096, 0).largest_backup(&spec).bytes() / MIB, 1105);
}

#[test]
fn backups_have_their_own_disk_to_themselves() {
    let own = DiskUsage {
        database: None,
        log: None,
        ..with_backups(disk(1000, 0), 1000)
    };
    assert_eq!(own.divide(&spec("")).missing_to_keep(0), 0);
}
