//! A running job: its process group, log, timeout and CPU time.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::{Signal, killpg};
use nix::sys::time::TimeValLike;
use nix::unistd::Pid;

use crate::Result;
use crate::catalog::{Job, Tier};
use crate::results::{Cost, Outcome, Record, log_path};

/// The time between SIGTERM and SIGKILL, in which a script shuts its containers down.
const GRACE_PERIOD: Duration = Duration::from_secs(120);
/// Each service of a container has a session, so a job with containers has about ten. An emulated guest beside such
/// jobs boots about six times as fast with nice -10, which gives its one session the same weight. Without root, that
/// fails, but no containers run either.
const WITH_WEIGHT_OF_CONTAINERS: &str = r#"echo -10 2>/dev/null >/proc/self/autogroup; exec "$@""#;

pub(crate) struct Process<'a> {
    pub(crate) job: &'a Job,
    child: Child,
    started: Instant,
    /// The file to which the job appends its missing prerequisites.
    skips: PathBuf,
    /// When and why the job got SIGTERM.
    stopped: Option<(Instant, Outcome)>,
}

impl<'a> Process<'a> {
    pub(crate) fn spawn(job: &'a Job, tier: Tier) -> Result<Process<'a>> {
        let log = std::path::absolute(log_path(&job.name))?;
        let skips = log.with_extension("skips");
        File::create(&skips)?;
        let log = File::create(log)?;
        // A session is a process group to end, and the kernel's unit for sharing CPU time (autogroup). Without one for
        // each job, the services of a container or the threads of a load test would starve the other jobs.
        let mut command = Command::new("setsid");
        if job.has_guests {
            command.args(["sh", "-c", WITH_WEIGHT_OF_CONTAINERS, "sh"]);
        }
        if job.is_rust_test() && tier != Tier::Quick && can_unshare_mounts() {
            // A container that another job starts would inherit this test's mounts, and keep them busy.
            command.args(["unshare", "--mount"]);
        }
        let child = command
            .arg(&job.program)
            .args(&job.arguments)
            .current_dir(&job.directory)
            .env("TEST_SKIPS", &skips)
            .env("TEST_QUICK", if job.tier() == Some(Tier::Quick) { "yes" } else { "" })
            // The variables of the outer `make`, such as TESTS, are not meant for a job's own.
            .env_remove("MAKEFLAGS")
            .env_remove("TESTS")
            .env_remove("BUILD")
            .env_remove("PGO")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .map_err(|error| format!("setsid, from util-linux, cannot be run: {error}"))?;
        Ok(Process {
            job,
            child,
            started: now(),
            skips,
            stopped: None,
        })
    }

    /// Sends SIGTERM once. The job then has this outcome, whatever its exit code.
    pub(crate) fn stop(&mut self, outcome: Outcome) {
        if self.stopped.is_none() {
            self.stopped = Some((now(), outcome));
            if killpg(self.pid(), Signal::SIGTERM).is_err() {
                // The process has not created its session yet.
                let _ = self.child.kill();
            }
        }
    }

    /// Enforces the timeout, and returns the result once the job has ended.
    pub(crate) fn poll(&mut self) -> Result<Option<Record>> {
        // The kernel adds a child's CPU time to this total when the child is waited for.
        let cpu_before = children_cpu_seconds()?;
        let Some(status) = self.child.try_wait()? else {
            match self.stopped {
                Some((since, _)) if since.elapsed() > GRACE_PERIOD => self.signal(Signal::SIGKILL),
                None if self.started.elapsed() > self.job.timeout => self.stop(Outcome::TimedOut),
                _ => {}
            }
            return Ok(None);
        };
        let missing: BTreeSet<String> = fs::read_to_string(&self.skips)?.lines().map(str::to_owned).collect();
        fs::remove_file(&self.skips)?;
        let outcome = match self.stopped {
            Some((_, outcome)) => outcome,
            None if !status.success() => Outcome::Failed,
            None if missing.is_empty() => Outcome::Passed,
            None => Outcome::Skipped,
        };
        Ok(Some(Record {
            name: self.job.name.clone(),
            outcome,
            cost: Cost {
                wall: self.started.elapsed().as_secs_f64(),
                cpu: children_cpu_seconds()? - cpu_before,
            },
            missing,
        }))
    }

    fn signal(&self, signal: Signal) {
        // Fails only if the whole group has exited.
        let _ = killpg(self.pid(), signal);
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id().cast_signed())
    }
}

impl Drop for Process<'_> {
    /// Ends the processes that the job has left behind. A Rust test's servers may be paused, or ignore SIGTERM; a
    /// script may still be removing its containers.
    fn drop(&mut self) {
        if self.job.is_rust_test() {
            self.signal(Signal::SIGKILL);
        } else if self.stopped.is_none() {
            self.signal(Signal::SIGTERM);
        }
    }
}

fn can_unshare_mounts() -> bool {
    static IS_PERMITTED: LazyLock<bool> = LazyLock::new(|| {
        Command::new("unshare")
            .args(["--mount", "true"])
            .output()
            .is_ok_and(|output| output.status.success())
    });
    *IS_PERMITTED
}

fn children_cpu_seconds() -> Result<f64> {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    Ok((usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6)
}

#[expect(clippy::disallowed_methods, reason = "measures real processes")]
pub(crate) fn now() -> Instant {
    Instant::now()
}
