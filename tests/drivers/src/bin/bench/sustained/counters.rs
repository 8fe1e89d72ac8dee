//! What the kernel counts for the members of a cluster, and for their disk.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use holdfast_tests::member::Member;
use nix::sys::stat::{major, minor};
use nix::time::ClockId;
use nix::unistd::Pid;

/// The kernel's block statistics count in sectors of this size, whatever the device.
const SECTOR_BYTES: u64 = 512;

pub(super) struct Counters {
    pub(super) at: Instant,
    /// The sums over the members.
    pub(super) cpu_time: Duration,
    pub(super) write_bytes: u64,
    /// Those of the largest member.
    pub(super) heap_bytes: u64,
    pub(super) file_bytes: u64,
    /// `None` if the data is not on a block device of its own, as with tmpfs or Btrfs.
    pub(super) device: Option<DeviceCounters>,
}

/// These include the writes of other processes.
#[derive(Clone, Copy)]
pub(super) struct DeviceCounters {
    pub(super) written_bytes: u64,
    pub(super) flushes: u64,
}

impl Counters {
    #[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
    pub(super) fn read(members: &[Member]) -> Counters {
        let file_bytes = |member: &Member| fs::metadata(member.dir().database()).expect("a database").len();
        Counters {
            at: Instant::now(),
            cpu_time: members.iter().map(cpu_time).sum(),
            write_bytes: members.iter().map(write_bytes).sum(),
            heap_bytes: members.iter().map(Member::anonymous_bytes).max().unwrap_or(0),
            file_bytes: members.iter().map(file_bytes).max().unwrap_or(0),
            device: DeviceCounters::read(&members[0].dir().data()),
        }
    }
}

impl DeviceCounters {
    /// The fields are described in the kernel's `Documentation/block/stat.rst`.
    fn read(path: &Path) -> Option<DeviceCounters> {
        let device = fs::metadata(path).ok()?.dev();
        let stat = fs::read_to_string(format!("/sys/dev/block/{}:{}/stat", major(device), minor(device))).ok()?;
        let field = |position| stat.split_whitespace().nth(position)?.parse::<u64>().ok();
        Some(DeviceCounters {
            written_bytes: field(6)? * SECTOR_BYTES,
            flushes: field(15)?,
        })
    }
}

/// [`Member::cpu_time`] counts in clock ticks, which are too coarse for an idle member.
fn cpu_time(member: &Member) -> Duration {
    let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(member.pid().cast_signed()));
    clock.and_then(ClockId::now).expect("the member runs").into()
}

fn write_bytes(member: &Member) -> u64 {
    let io = fs::read_to_string(format!("/proc/{}/io", member.pid())).expect("the member runs");
    let value = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    value.and_then(|value| value.parse().ok()).expect("a counter")
}
