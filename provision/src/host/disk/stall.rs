//! Finds a thread of this process, or of a descendant, that waits for a stalled disk. It reads only `/proc`.
//!
//! A thread is stalled if it stays in uninterruptible sleep for a whole window without waking once. One call can also take
//! that long on a slow disk, but that disk is then busy, and completes requests.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The time between two calls of [`StallWatch::sample`]. Samples are counted, so a suspended process sees no stall.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// After this many windows, a busy disk no longer explains the wait.
const WINDOWS_MAX: u32 = 60;
/// The kernel functions that wait for a frozen file system, for NFS and for FUSE, and so not for a busy disk.
const WAITS_WITHOUT_DISK: [&str; 3] = ["percpu_rwsem_wait", "rpc_wait_bit_killable", FUSE_WAIT];
/// Unlike the others, this wait can be interrupted, but it ends only with the response.
const FUSE_WAIT: &str = "request_wait_answer";
/// A throttled writer wakes regularly, even if its disk completes nothing.
const THROTTLED_WAIT: &str = "balance_dirty_pages";
const PATH_BYTES_MAX: usize = 256;

/// A thread in disk wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Waiter {
    pub(crate) process: u32,
    /// Its directory in `/proc`.
    task: PathBuf,
    /// Counters that change whenever it gets further.
    progress: String,
    needs_disk: bool,
}

/// The counters of a block device.
#[derive(Clone, Copy, Debug)]
struct DiskCounters {
    completed: u64,
    in_flight: u64,
    busy_millis: u64,
}

type Disks = HashMap<String, DiskCounters>;

struct Wait {
    waiter: Waiter,
    samples: u32,
    /// At the start of the current window.
    disks: Disks,
}

pub(crate) struct StallWatch {
    window_samples: u32,
    waits: Vec<Wait>,
}

impl StallWatch {
    pub(crate) fn new(window: Duration) -> StallWatch {
        StallWatch {
            window_samples: window.div_duration_f32(SAMPLE_INTERVAL) as u32,
            waits: Vec::new(),
        }
    }

    /// Returns a stalled thread, and for how long it has waited.
    pub(crate) fn sample(&mut self) -> Option<(Waiter, Duration)> {
        self.add(waiters(std::process::id()), read_disks)
    }

    fn add(&mut self, waiters: Vec<Waiter>, disks: impl Fn() -> Disks) -> Option<(Waiter, Duration)> {
        self.waits.retain(|wait| waiters.contains(&wait.waiter));
        for wait in &mut self.waits {
            wait.samples += 1;
            if !wait.samples.is_multiple_of(self.window_samples) {
                continue;
            }
            let before = std::mem::replace(&mut wait.disks, disks());
            let is_explained = wait.waiter.needs_disk
                && wait.samples < self.window_samples * WINDOWS_MAX
                && is_only_slow(&before, &wait.disks, SAMPLE_INTERVAL * self.window_samples);
            if !is_explained {
                return Some((wait.waiter.clone(), SAMPLE_INTERVAL * wait.samples));
            }
        }

        for waiter in waiters {
            if self.waits.iter().all(|wait| wait.waiter != waiter) {
                self.waits.push(Wait {
                    waiter,
                    samples: 0,
                    disks: disks(),
                });
            }
        }
        None
    }
}

/// Whether a disk was busy for most of `window`, and every disk with requests has completed some.
fn is_only_slow(before: &Disks, after: &Disks, window: Duration) -> bool {
    let pairs = || before.iter().filter_map(|(name, old)| Some((old, after.get(name)?)));
    let is_stuck = |(old, new): (&DiskCounters, &DiskCounters)| {
        old.in_flight > 0 && new.in_flight > 0 && old.completed == new.completed
    };
    let is_busy = |(old, new): (&DiskCounters, &DiskCounters)| {
        Duration::from_millis(new.busy_millis.saturating_sub(old.busy_millis)) >= window / 2
    };
    pairs().any(is_busy) && !pairs().any(is_stuck)
}

/// Without the counters, no busy disk explains a wait.
fn read_disks() -> Disks {
    let with_name = |disk: procfs::DiskStat| {
        let counters = DiskCounters {
            completed: disk.reads + disk.writes + disk.discards.unwrap_or(0) + disk.flushes.unwrap_or(0),
            in_flight: disk.in_progress,
            busy_millis: disk.time_in_progress,
        };
        (disk.name, counters)
    };
    procfs::diskstats().into_iter().flatten().map(with_name).collect()
}

/// A thread can end at any time, and then waits for nothing.
fn read(dir: &Path, name: &str) -> String {
    std::fs::read_to_string(dir.join(name)).unwrap_or_default()
}

/// The threads of `process` and of its descendants that are in disk wait now.
pub(crate) fn waiters(process: u32) -> Vec<Waiter> {
    let tasks = std::fs::read_dir(format!("/proc/{process}/task"));
    let mut found = Vec::new();
    for task in tasks.into_iter().flatten().flatten().map(|entry| entry.path()) {
        let children = read(&task, "children");
        let children = children.split_whitespace().filter_map(|child| child.parse().ok());
        found.extend(children.flat_map(waiters));

        let (status, function) = (read(&task, "status"), read(&task, "wchan"));
        if !status.contains("\nState:\tD") && function != FUSE_WAIT {
            continue;
        }
        let progress = if function.starts_with(THROTTLED_WAIT) {
            read(&task, "io")
        } else {
            status.lines().filter(|line| line.contains("ctxt_switches")).collect()
        };
        found.push(Waiter {
            process,
            task,
            progress,
            needs_disk: !WAITS_WITHOUT_DISK.contains(&function.as_str()),
        });
    }
    found
}

impl Waiter {
    /// The file of its system call: a descriptor or a path as the first argument, or a path after `AT_FDCWD`.
    pub(crate) fn file(&self) -> Option<String> {
        let call = read(&self.task, "syscall");
        let mut arguments = call
            .split_whitespace()
            .skip(1)
            .map_while(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok());
        let mut argument = arguments.next()?;
        if argument as i32 == nix::libc::AT_FDCWD {
            argument = arguments.next()?;
        } else if let Ok(file) = std::fs::read_link(self.task.join(format!("fd/{argument}"))) {
            return file.is_absolute().then(|| file.display().to_string());
        }

        let mut bytes = [0; PATH_BYTES_MAX];
        File::open(self.task.join("mem"))
            .ok()?
            .read_at(&mut bytes, argument)
            .ok()?;
        let path = std::ffi::CStr::from_bytes_until_nul(&bytes).ok()?.to_str().ok()?;
        path.starts_with('/').then(|| path.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: u32 = 20;

    /// After how many seconds a thread counts as stalled, if it wakes every `wake_seconds`. Each disk always has requests,
    /// and completes one in the given number of seconds.
    fn stalled_after(wake_seconds: u32, needs_disk: bool, disks: &[u32]) -> Option<u32> {
        let mut watch = StallWatch::new(SAMPLE_INTERVAL * WINDOW);
        (0..=WINDOW * WINDOWS_MAX * 2).find(|second| {
            let waiter = Waiter {
                process: 1,
                task: PathBuf::new(),
                progress: (second / wake_seconds).to_string(),
                needs_disk,
            };
            let counters = |period: &u32| DiskCounters {
                completed: (second / period).into(),
                in_flight: 1,
                busy_millis: u64::from(*second) * 1000,
            };
            let read = || {
                disks
                    .iter()
                    .map(|period| (period.to_string(), counters(period)))
                    .collect()
            };
            watch.add(vec![waiter], read).is_some()
        })
    }

    #[test]
    fn progress_of_the_thread_or_of_its_disk_is_no_stall() {
        for period in 1..=WINDOW {
            assert_eq!(stalled_after(period, true, &[]), None);
            assert_eq!(stalled_after(WINDOW * (WINDOWS_MAX - 1), true, &[period]), None);
        }
    }

    #[test]
    fn wait_without_progress_ends_even_beside_a_busy_disk() {
        const NEVER: u32 = u32::MAX;
        assert_eq!(stalled_after(NEVER, true, &[]), Some(WINDOW));
        assert_eq!(stalled_after(NEVER, true, &[1, NEVER]), Some(WINDOW));
        assert_eq!(stalled_after(NEVER, false, &[1]), Some(WINDOW));
        assert_eq!(stalled_after(NEVER, true, &[1]), Some(WINDOW * WINDOWS_MAX));
    }
}
