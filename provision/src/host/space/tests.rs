use super::*;

const MIB: u64 = 1 << 20;

impl DiskUsage {
    /// A disk for the server and its backups, with only a database on it.
    pub(crate) fn example(capacity: ByteSize, database: ByteSize) -> DiskUsage {
        let empty = Some(ByteSize::from_bytes(0));
        DiskUsage {
            file_system: FileSystem {
                size: ByteSize::from_gib(100).max(capacity),
                used: database,
                available: ByteSize::from_bytes(capacity.bytes() - database.bytes()),
                has_free_inodes: true,
                taken_from_reserved: 0,
            },
            database: Some(database),
            log: empty,
            backups: empty,
            archive: empty,
            set_aside: Vec::new(),
        }
    }
}

fn disk(capacity_mib: u64, database_mib: u64) -> DiskUsage {
    DiskUsage::example(ByteSize::from_mib(capacity_mib), ByteSize::from_mib(database_mib))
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
        assert_eq!(shares.missing_to_keep(7 * 16 * MIB), 0, "{capacity}");
        assert_eq!(shares.missing_for_backup(16 * MIB, 0), 0, "{capacity}");
        assert_eq!(
            shares.missing_to_run(drill_space(&spec, ByteSize::from_mib(16)).bytes()),
            0,
            "{capacity}"
        );
    }
}

#[test]
fn jobs_leave_the_whole_need_on_every_disk_that_passes_the_checks() {
    let spec = spec("");
    for capacity in (4096..20_000).step_by(64) {
        let shares = disk(capacity, 1000).divide(&spec);
        let too_much = (capacity - 2560 - 704) * MIB + 1;
        assert_eq!(
            (shares.missing_to_keep(too_much), shares.missing_to_run(too_much)),
            (1, 1)
        );
    }
}

#[test]
fn recommended_capacity_holds_a_backup_of_a_full_store_and_its_drill() {
    let spec = spec("");
    let recommended = disk(0, 0).recommended_capacity(&spec).bytes() / MIB;
    let counts = [4096, recommended, recommended + 23 * 2048].map(|capacity| disk(capacity, 0).backups_at_quota(&spec));
    assert_eq!(counts, [0, 1, 24]);
    assert_eq!(disk(4096, 0).largest_backup(&spec).bytes() / MIB, 409);
}

#[test]
fn backups_have_their_own_disk_to_themselves() {
    let own = DiskUsage {
        database: None,
        log: None,
        ..disk(1000, 0)
    };
    assert_eq!(own.divide(&spec("")).missing_to_keep(1000 * MIB), 0);
}
