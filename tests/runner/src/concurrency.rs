//! Adapts the number of parallel jobs to the machine's load: more while CPUs are idle, and fewer while threads queue
//! for them. Estimates alone are not enough, because a test's wall time depends on the load under which it was
//! measured.

use std::fs;
use std::time::{Duration, Instant};

use crate::Result;
use crate::process::now;

pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// A fifth of one CPU during an interval, in the 10 ms ticks of `/proc/stat`.
const IDLE_TICKS_MIN: u64 = 4;
/// With more runnable threads than this, a job that ends is not replaced.
const RUNNABLE_PER_CPU_MAX: u64 = 3;

pub(crate) struct ConcurrencyLimit {
    cpus: usize,
    limit: usize,
    last: Sample,
}

struct Sample {
    time: Instant,
    idle_ticks: u64,
    runnable: u64,
}

impl ConcurrencyLimit {
    pub(crate) fn new(cpus: usize) -> Result<ConcurrencyLimit> {
        Ok(ConcurrencyLimit {
            cpus,
            limit: cpus,
            last: Sample::take()?,
        })
    }

    /// Returns the limit, which is never below the number of CPUs.
    pub(crate) fn update(&mut self, running: usize) -> Result<usize> {
        if self.last.time.elapsed() >= SAMPLE_INTERVAL {
            let sample = Sample::take()?;
            if sample.idle_ticks >= self.last.idle_ticks + IDLE_TICKS_MIN {
                self.limit = self.limit.max(running + 1);
            } else if sample.runnable > RUNNABLE_PER_CPU_MAX * self.cpus as u64 {
                self.limit = self.limit.min(running.saturating_sub(1)).max(self.cpus);
            }
            self.last = sample;
        }
        Ok(self.limit)
    }
}

impl Sample {
    fn take() -> Result<Sample> {
        let text = fs::read_to_string("/proc/stat")?;
        let field = |prefix: &str, index: usize| {
            text.lines()
                .find_map(|line| line.strip_prefix(prefix))
                .and_then(|line| line.split_whitespace().nth(index)?.parse::<u64>().ok())
                .ok_or(format!("/proc/stat has no line {prefix:?}"))
        };
        Ok(Sample {
            time: now(),
            // Idle, and waiting for I/O.
            idle_ticks: field("cpu ", 3)? + field("cpu ", 4)?,
            runnable: field("procs_running ", 0)?,
        })
    }
}
