//! Decides which job starts next, without I/O: the first one that is ready, while the running jobs leave CPU time
//! unused. A setup starts only on behalf of a waiting job.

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

    pub(crate) fn start_next(&mut self) -> Option<&'a Job> {
        let load: f64 = self.running.iter().map(|job| self.load_of(job)).sum();
        if load >= self.load_max {
            return None;
        }
        let job = self.choose()?;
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

    /// The requested jobs that have not started.
    pub(crate) fn unstarted(self) -> Vec<&'a Job> {
        self.waiting
    }

    fn choose(&self) -> Option<&'a Job> {
        let steps = self.waiting.iter().filter_map(|job| self.remaining_steps(job));
        let mut ready = steps.flatten().filter(|step| self.is_ready(step));
        ready.find(|step| !step.is_exclusive || self.running.is_empty())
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
            kind: Kind::Command(Tier::Slow),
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

    /// Checks the jobs that start together on one CPU, if each group ends before the next begins.
    #[track_caller]
    fn check(catalog: &[Job], expected: &[&[&str]]) {
        let mut tests = Vec::from_iter(catalog.iter().filter(|job| job.kind != Kind::Setup));
        sort_longest_first(&mut tests, catalog);
        let mut queue = Queue::new(catalog, tests, 1);

        for group in expected {
            let started: Vec<&Job> = std::iter::from_fn(|| queue.start_next()).collect();
            assert_eq!(Vec::from_iter(started.iter().map(|job| &job.name)), *group);
            for job in started {
                queue.finish(&job.name, Outcome::Passed);
            }
        }
        assert!(queue.unstarted().is_empty());
    }

    #[test]
    fn longest_chain_starts_first() {
        let jobs = [
            setup("bake", 4.0, &[]),
            test("short", 3.0, &[]),
            test("long", 5.0, &[]),
            test("boot", 2.0, &["bake"]),
        ];
        check(&jobs, &[&["bake", "long"], &["boot", "short"]]);
    }

    #[test]
    fn sleeping_jobs_share_a_cpu() {
        let jobs = ["a", "b", "c", "d", "e"].map(|name| sleeping(test(name, 10.0, &[])));
        check(&jobs, &[&["a", "b", "c"], &["d", "e"]]);
    }

    #[test]
    fn exclusive_jobs_run_alone_at_the_end_but_their_setups_do_not() {
        let jobs = [
            setup("build", 1.0, &[]),
            exclusive(test("a", 9.0, &["build"])),
            test("b", 5.0, &[]),
            exclusive(test("c", 1.0, &[])),
        ];
        check(&jobs, &[&["b", "build"], &["a"], &["c"]]);
    }
}
