//! Decides which job starts next, without I/O: the one at the head of the longest remaining chain, while the running
//! jobs leave CPU time unused.

use std::collections::{BTreeMap, BTreeSet};

use crate::catalog::Job;
use crate::results::Outcome;

/// The least share of a CPU that a job counts for. Even a test that mostly sleeps needs the CPU in bursts.
const LOAD_MIN: f64 = 0.25;
/// The estimated load of each CPU at which no further job starts, even if the CPUs are idle at the moment.
const LOAD_PER_CPU_MAX: f64 = 1.5;

pub(crate) struct Queue<'a> {
    /// The most urgent job comes first.
    waiting: Vec<&'a Job>,
    running: Vec<&'a Job>,
    /// The jobs that are waiting, are running or have failed.
    not_passed: BTreeSet<&'a str>,
    load_max: f64,
}

impl<'a> Queue<'a> {
    /// Each job must come after the jobs that it needs. A needed job that is not in `jobs` counts as passed.
    pub(crate) fn new(jobs: &'a [Job], cpus: usize) -> Queue<'a> {
        let mut chain_seconds: BTreeMap<&String, f64> = BTreeMap::new();
        for job in jobs.iter().rev() {
            let own = job.estimate.wall + chain_seconds.get(&job.name).unwrap_or(&0.0);
            chain_seconds.insert(&job.name, own);
            for need in &job.needs {
                let after_need = chain_seconds.entry(need).or_default();
                *after_need = after_need.max(own);
            }
        }
        let mut waiting: Vec<&Job> = jobs.iter().collect();
        waiting.sort_by(|left, right| chain_seconds[&right.name].total_cmp(&chain_seconds[&left.name]));
        Queue {
            waiting,
            running: Vec::new(),
            not_passed: jobs.iter().map(|job| job.name.as_str()).collect(),
            load_max: cpus as f64 * LOAD_PER_CPU_MAX,
        }
    }

    pub(crate) fn start_next(&mut self) -> Option<&'a Job> {
        let load: f64 = self.running.iter().map(|job| self.load_of(job)).sum();
        if load >= self.load_max {
            return None;
        }
        let position = self.waiting.iter().position(|job| self.can_start(job))?;
        let job = self.waiting.remove(position);
        self.running.push(job);
        Some(job)
    }

    pub(crate) fn finish(&mut self, name: &str, outcome: Outcome) {
        self.running.retain(|job| job.name != name);
        if !outcome.is_failure() {
            self.not_passed.remove(name);
        }
    }

    pub(crate) fn waiting(&self) -> impl Iterator<Item = &'a Job> {
        self.waiting.iter().copied()
    }

    fn can_start(&self, job: &Job) -> bool {
        let has_passed = |need: &String| !self.not_passed.contains(need.as_str());
        job.needs.iter().all(has_passed) && (!job.is_exclusive || self.running.is_empty())
    }

    fn load_of(&self, job: &Job) -> f64 {
        if job.is_exclusive {
            self.load_max
        } else {
            (job.estimate.cpu / job.estimate.wall).max(LOAD_MIN)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::durations::Cost;

    fn job(name: &str, wall: f64, cpu: f64) -> Job {
        Job {
            name: name.to_owned(),
            estimate: Cost { wall, cpu },
            ..Job::default()
        }
    }

    /// Checks the jobs that start together on one CPU, if each group ends before the next begins.
    #[track_caller]
    fn check(jobs: &[Job], expected: &[&[&str]]) {
        let mut queue = Queue::new(jobs, 1);
        for group in expected {
            let started: Vec<&str> = std::iter::from_fn(|| queue.start_next())
                .map(|job| job.name.as_str())
                .collect();
            assert_eq!(started, *group);
            for name in started {
                queue.finish(name, Outcome::Passed);
            }
        }
        assert_eq!(queue.waiting().count(), 0);
    }

    #[test]
    fn longest_chain_starts_first() {
        let boot = Job {
            needs: vec!["bake".to_owned()],
            ..job("boot", 9.0, 9.0)
        };
        let jobs = [
            job("short", 3.0, 3.0),
            job("long", 5.0, 5.0),
            job("bake", 1.0, 1.0),
            boot,
        ];
        check(&jobs, &[&["bake", "long"], &["boot", "short"]]);
    }

    #[test]
    fn sleeping_jobs_share_a_cpu() {
        let jobs = ["a", "b", "c", "d", "e"].map(|name| job(name, 10.0, 5.0));
        check(&jobs, &[&["a", "b", "c"], &["d", "e"]]);
    }

    #[test]
    fn exclusive_job_runs_alone() {
        let exclusive = |name, wall| Job {
            is_exclusive: true,
            ..job(name, wall, 0.0)
        };
        let jobs = [exclusive("a", 9.0), job("b", 5.0, 0.0), exclusive("c", 1.0)];
        check(&jobs, &[&["a"], &["b"], &["c"]]);
    }
}
