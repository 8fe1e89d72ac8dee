//! Decides which job starts next, without I/O: the first one that fits into the remaining time, while the running jobs
//! leave CPU time unused. A setup starts only on behalf of such a job.

use std::collections::BTreeMap;

use crate::catalog::{Job, Kind};
use crate::results::Outcome;

/// The least share of a CPU that a job counts for. Even a test that mostly sleeps needs the CPU in bursts.
const LOAD_MIN: f64 = 0.25;
/// The estimated load of each CPU at which no further job starts, even if the CPUs are idle at the moment.
const LOAD_PER_CPU_MAX: f64 = 1.5;

pub(crate) struct Queue<'a> {
    /// The requested jobs that have not started. The most urgent comes first.
    waiting: Vec<&'a Job>,
    running: Vec<&'a Job>,
    setups: BTreeMap<&'a str, (&'a Job, State)>,
    load_max: f64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    Running,
    Passed,
    Failed,
}

/// A requested job that has not started.
pub(crate) struct Unstarted<'a> {
    pub(crate) job: &'a Job,
    /// The estimate for the job and its remaining setups, unless one of them has failed.
    pub(crate) seconds: Option<f64>,
}

impl<'a> Queue<'a> {
    pub(crate) fn new(catalog: &'a [Job], requested: Vec<&'a Job>, cpus: usize) -> Queue<'a> {
        let setups = catalog.iter().filter(|job| job.kind == Kind::Setup);
        Queue {
            waiting: requested,
            running: Vec::new(),
            setups: setups.map(|job| (job.name.as_str(), (job, State::Waiting))).collect(),
            load_max: cpus as f64 * LOAD_PER_CPU_MAX,
        }
    }

    pub(crate) fn start_next(&mut self, seconds_left: f64) -> Option<&'a Job> {
        let load: f64 = self.running.iter().map(|job| self.load_of(job)).sum();
        if load >= self.load_max {
            return None;
        }
        let job = self.choose(seconds_left)?;
        self.waiting.retain(|other| other.name != job.name);
        self.running.push(job);
        self.set_state(&job.name, State::Running);
        Some(job)
    }

    pub(crate) fn finish(&mut self, name: &str, outcome: Outcome) {
        self.running.retain(|job| job.name != name);
        self.set_state(
            name,
            if outcome.is_failure() {
                State::Failed
            } else {
                State::Passed
            },
        );
    }

    pub(crate) fn unstarted(&self) -> impl Iterator<Item = Unstarted<'a>> {
        self.waiting.iter().map(|job| Unstarted {
            job,
            seconds: self.remaining_steps(job).map(|steps| seconds(&steps)),
        })
    }

    fn choose(&self, seconds_left: f64) -> Option<&'a Job> {
        for job in &self.waiting {
            let Some(steps) = self.remaining_steps(job).filter(|steps| seconds(steps) <= seconds_left) else {
                continue;
            };
            let mut ready = steps.iter().copied().filter(|step| self.is_ready(step));
            if let Some(step) = ready.find(|step| !step.is_exclusive || self.running.is_empty()) {
                return Some(step);
            }
            // Later jobs would keep the machine busy until this one no longer fits.
            if steps.iter().any(|step| step.is_exclusive) {
                return None;
            }
        }
        None
    }

    /// The job's setups that have not passed yet, and the job itself; `None` if a setup has failed.
    fn remaining_steps(&self, job: &'a Job) -> Option<Vec<&'a Job>> {
        let mut steps: Vec<&Job> = Vec::new();
        for need in &job.needs {
            match self.setups[need.as_str()] {
                (_, State::Passed) => {}
                (_, State::Failed) => return None,
                (setup, State::Waiting | State::Running) => {
                    for step in self.remaining_steps(setup)? {
                        if !steps.iter().any(|other| other.name == step.name) {
                            steps.push(step);
                        }
                    }
                }
            }
        }
        steps.push(job);
        Some(steps)
    }

    fn is_ready(&self, job: &Job) -> bool {
        let state = |name: &str| self.setups.get(name).map_or(State::Waiting, |(_, state)| *state);
        state(&job.name) == State::Waiting && job.needs.iter().all(|need| state(need) == State::Passed)
    }

    fn set_state(&mut self, name: &str, new: State) {
        if let Some((_, state)) = self.setups.get_mut(name) {
            *state = new;
        }
    }

    fn load_of(&self, job: &Job) -> f64 {
        if job.is_exclusive {
            self.load_max
        } else {
            (job.estimate.cpu / job.estimate.wall.max(1.0)).max(LOAD_MIN)
        }
    }
}

fn seconds(steps: &[&Job]) -> f64 {
    steps.iter().map(|step| step.estimate.wall).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Tier;
    use crate::results::Cost;
    use crate::selection::sort_longest_first;

    /// A setup that keeps one CPU busy.
    fn setup(name: &str, wall: f64, needs: &[&str]) -> Job {
        Job {
            name: name.to_owned(),
            estimate: Cost { wall, cpu: wall },
            needs: needs.iter().map(|need| (*need).to_owned()).collect(),
            ..Job::default()
        }
    }

    fn test(name: &str, wall: f64, needs: &[&str]) -> Job {
        Job {
            kind: Kind::Command(Tier::All),
            ..setup(name, wall, needs)
        }
    }

    fn sleeping(mut job: Job) -> Job {
        job.estimate.cpu /= 2.0;
        job
    }

    fn exclusive(job: Job) -> Job {
        Job {
            is_exclusive: true,
            ..job
        }
    }

    fn tests(catalog: &[Job]) -> Vec<&Job> {
        catalog.iter().filter(|job| job.kind != Kind::Setup).collect()
    }

    /// Checks the jobs that start together on one CPU, if each takes its estimate and each group ends before the next
    /// begins. Returns the jobs that are left.
    #[track_caller]
    fn check(catalog: &[Job], order: Vec<&Job>, mut seconds_left: f64, expected: &[&[&str]]) -> Vec<String> {
        let mut queue = Queue::new(catalog, order, 1);
        for group in expected {
            let started: Vec<&Job> = std::iter::from_fn(|| queue.start_next(seconds_left)).collect();
            assert_eq!(Vec::from_iter(started.iter().map(|job| &job.name)), *group);
            seconds_left -= started.iter().map(|job| job.estimate.wall).fold(0.0, f64::max);
            for job in started {
                queue.finish(&job.name, Outcome::Passed);
            }
        }
        assert!(queue.start_next(seconds_left).is_none());
        queue.unstarted().map(|left| left.job.name.clone()).collect()
    }

    #[test]
    fn longest_chain_starts_first() {
        let jobs = [
            setup("bake", 4.0, &[]),
            test("short", 3.0, &[]),
            test("long", 5.0, &[]),
            test("boot", 2.0, &["bake"]),
        ];
        let mut order = tests(&jobs);
        sort_longest_first(&mut order, &jobs);
        check(&jobs, order, f64::INFINITY, &[&["bake", "long"], &["boot", "short"]]);
    }

    #[test]
    fn sleeping_jobs_share_a_cpu() {
        let jobs = ["a", "b", "c", "d", "e"].map(|name| sleeping(test(name, 10.0, &[])));
        check(&jobs, tests(&jobs), f64::INFINITY, &[&["a", "b", "c"], &["d", "e"]]);
    }

    #[test]
    fn exclusive_job_runs_alone_and_is_not_overtaken() {
        let jobs = [
            setup("build", 1.0, &[]),
            exclusive(test("a", 9.0, &["build"])),
            test("b", 5.0, &[]),
            exclusive(test("c", 1.0, &[])),
            test("d", 5.0, &[]),
        ];
        let expected: [&[&str]; 5] = [&["build"], &["a"], &["b"], &["c"], &["d"]];
        check(&jobs, tests(&jobs), f64::INFINITY, &expected);
    }

    #[test]
    fn job_starts_only_if_it_fits_with_its_setups() {
        let jobs = [
            setup("build", 10.0, &[]),
            setup("bake", 10.0, &["build"]),
            setup("package", 5.0, &["build"]),
            test("boot", 11.0, &["bake"]),
            test("host", 15.0, &["build", "package"]),
            test("fuzz", 31.0, &[]),
            test("cluster", 16.0, &["package"]),
        ];
        let left = check(&jobs, tests(&jobs), 30.0, &[&["build"], &["package"], &["host"]]);
        assert_eq!(left, ["boot", "fuzz", "cluster"]);
    }
}
