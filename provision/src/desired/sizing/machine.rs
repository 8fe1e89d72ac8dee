//! The memory, the CPUs and the speed of the disk that a member needs.
//!
//! In the sustained benchmark, a member needs half a CPU and 100 MiB of heap for 3,000 writes a second. The size of the
//! database does not decide the class, because [`MemoryNeed`] already requires the memory for it.

use crate::config::{ByteSize, LoadClass, Spec};

/// Memory that a member and its host need in addition to the database.
const MEMORY_SPARE: ByteSize = ByteSize::from_gib(1);
/// What a machine with 2 GiB reports at least; see [`nominal_memory`].
const MEMORY_MIN: ByteSize = ByteSize::from_mib(1792);
/// What the key index takes for a key of usual length, and for each past version.
const INDEX_BYTES_PER_KEY: f64 = 100.0;
const INDEX_BYTES_PER_VERSION: f64 = 16.0;

/// One of etcd's load classes: its limits, and the machine that Holdfast needs for it.
#[derive(Debug, PartialEq)]
pub(crate) struct MachineClass {
    pub(crate) load: LoadClass,
    clients_max: usize,
    requests_max: f64,
    pub(crate) cpus: usize,
    /// As the machine reports it.
    pub(crate) memory: ByteSize,
    /// Synced writes per second. A busy leader starts 250 rounds a second, and a disk that syncs less often adds latency.
    /// The larger classes also need time for the commits of the database.
    pub(crate) syncs: f64,
}

/// From small to large; the last one has no upper limit.
static CLASSES: [MachineClass; 4] = [
    MachineClass {
        load: LoadClass::Small,
        clients_max: 100,
        requests_max: 200.0,
        cpus: 2,
        memory: MEMORY_MIN,
        syncs: 150.0,
    },
    MachineClass {
        load: LoadClass::Medium,
        clients_max: 500,
        requests_max: 1_000.0,
        cpus: 2,
        memory: MEMORY_MIN,
        syncs: 250.0,
    },
    MachineClass {
        load: LoadClass::Large,
        clients_max: 1_500,
        requests_max: 10_000.0,
        cpus: 2,
        memory: ByteSize::from_mib(3584),
        syncs: 500.0,
    },
    MachineClass {
        load: LoadClass::Xlarge,
        clients_max: usize::MAX,
        requests_max: f64::INFINITY,
        cpus: 4,
        memory: ByteSize::from_gib(7),
        syncs: 1_000.0,
    },
];

impl MachineClass {
    pub(crate) fn of(load: LoadClass) -> &'static MachineClass {
        let class = CLASSES.iter().find(|class| class.load == load);
        class.expect("every class has a machine")
    }

    /// The smallest class for this load.
    pub(crate) fn for_load(clients: usize, requests_per_second: f64) -> &'static MachineClass {
        let fits = |class: &&MachineClass| clients <= class.clients_max && requests_per_second <= class.requests_max;
        CLASSES.iter().find(fits).unwrap_or(MachineClass::of(LoadClass::Xlarge))
    }

    /// The largest class that a machine supports. An unmeasured disk counts as fast enough.
    pub(crate) fn supported_by(cpus: usize, memory: ByteSize, syncs: Option<f64>) -> Option<&'static MachineClass> {
        let is_supported = |class: &&MachineClass| {
            cpus >= class.cpus && memory >= class.memory && syncs.is_none_or(|syncs| syncs >= class.syncs)
        };
        CLASSES.iter().rfind(is_supported)
    }
}

/// An amount of memory, as a machine reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryNeed {
    pub(crate) size: ByteSize,
    pub(crate) basis: MemoryBasis,
}

/// What decides a [`MemoryNeed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemoryBasis {
    SmallestMachine,
    QuotaAndSpare,
    QuotaAndEighth,
    Reserve,
    Index,
    Class,
}

impl MemoryNeed {
    /// For a host whose database may grow to its limit.
    pub(crate) fn of(spec: &Spec) -> MemoryNeed {
        MemoryNeed::new(MEMORY_MIN, MemoryBasis::SmallestMachine).max(MemoryNeed::of_database(spec))
    }

    /// For a full database, even if that is less than the smallest machine has.
    pub(super) fn of_database(spec: &Spec) -> MemoryNeed {
        // The key index and the buffers grow with the database.
        let eighth = ByteSize::from_bytes(spec.quota.bytes() / 8);
        // The reserve is for emergencies, so it may take half of that spare memory.
        let half_spare = ByteSize::from_bytes(MEMORY_SPARE.max(eighth).bytes() / 2);
        MemoryNeed::new(spec.quota.plus(MEMORY_SPARE), MemoryBasis::QuotaAndSpare)
            .max(MemoryNeed::new(spec.quota.plus(eighth), MemoryBasis::QuotaAndEighth))
            .max(MemoryNeed::new(
                spec.database_limit().plus(half_spare),
                MemoryBasis::Reserve,
            ))
    }

    /// For a database whose records are known. With small ones, the index takes more than the checks assume.
    pub(super) fn of_records(file: ByteSize, keys: f64, past_records: f64) -> MemoryNeed {
        let index = keys * INDEX_BYTES_PER_KEY + past_records * INDEX_BYTES_PER_VERSION;
        let size = file.plus(ByteSize::from_bytes(index as u64)).plus(MEMORY_SPARE);
        MemoryNeed::new(size, MemoryBasis::Index)
    }

    pub(super) fn new(size: ByteSize, basis: MemoryBasis) -> MemoryNeed {
        MemoryNeed { size, basis }
    }

    pub(super) fn max(self, other: MemoryNeed) -> MemoryNeed {
        if other.size > self.size { other } else { self }
    }
}

impl MemoryBasis {
    pub(crate) fn describe(self) -> &'static str {
        match self {
            MemoryBasis::SmallestMachine => "the smallest supported machine",
            MemoryBasis::QuotaAndSpare => "the quota plus 1 GiB",
            MemoryBasis::QuotaAndEighth => "the quota plus an eighth",
            MemoryBasis::Reserve => "the quota, its reserve and the index",
            MemoryBasis::Index => "the database, the index of its keys and 1 GiB",
            MemoryBasis::Class => "the class of the load",
        }
    }
}

/// The memory to order for a machine that must report `need`.
pub(crate) fn nominal_memory(need: MemoryNeed) -> ByteSize {
    let gibibytes = need
        .size
        .bytes()
        .div_ceil(reported_memory_min(ByteSize::from_gib(1)).bytes());
    ByteSize::from_gib(1).times(gibibytes)
}

/// A machine reports up to an eighth less than it has, because the firmware and the kernel reserve some.
pub(crate) fn reported_memory_min(nominal: ByteSize) -> ByteSize {
    ByteSize::from_bytes(nominal.bytes() / 8 * 7)
}
