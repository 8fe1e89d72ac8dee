//! Runaways of many shapes, beside the steady clients of a Kubernetes cluster and of a second application.

use fastrand::Rng;

use super::cluster::{Cluster, MIN_HISTORY, VALUE_BYTES};

/// The number of puts that fill 1 % of the quota with its reserve.
const PUTS_PER_PERCENT: usize = 20;
const TICKS: usize = 2 * MIN_HISTORY;
const STEADY_PODS: usize = 20;
const STEADY_KEYS: [&str; 3] = [
    "/registry/leases/kube-node-lease/k",
    "/registry/minions/k",
    "/patroni/main/k",
];

struct Workload {
    cluster: Cluster,
    rng: Rng,
    ticks: usize,
    /// Whether the steady clients could not create one of their pods.
    was_pod_refused: bool,
}

impl Workload {
    /// Fills a store to about 97 %, and lets the history of the steady clients reach its size.
    fn new(seed: u64) -> Workload {
        let (mut cluster, mut rng) = (Cluster::new(2), Rng::with_seed(seed));
        cluster.scan_entries = rng.u64(1..3 * PUTS_PER_PERCENT as u64);
        for number in 0..90 {
            assert!(cluster.put(&format!("/registry/crds/default/{number}"), 65_300));
        }
        let mut workload = Workload {
            cluster,
            rng,
            ticks: 0,
            was_pod_refused: false,
        };
        (0..STEADY_PODS + MIN_HISTORY).for_each(|_| workload.tick());
        workload
    }

    /// The steady clients write. Their updates must never be refused.
    fn tick(&mut self) {
        let cluster = &mut self.cluster;
        let pod = |number: usize| format!("/registry/pods/{}/{number:05}", number % 7);
        self.ticks += 1;
        cluster.delete(&pod(self.ticks));
        self.was_pod_refused |= !cluster.put(&pod(self.ticks + STEADY_PODS), VALUE_BYTES);
        for key in STEADY_KEYS {
            assert!(
                cluster.put(key, VALUE_BYTES),
                "{key} is refused, with {:?}",
                cluster.refused()
            );
        }

        if self.ticks.is_multiple_of(MIN_HISTORY)
            && let Some(horizon) = cluster.horizon()
        {
            cluster.compact(horizon);
        }
        cluster.tick();
        assert!(cluster.percent_used() < 125);
        if self.rng.u8(..20) == 0 {
            cluster.restart_and_elect(self.rng.usize(..2));
        }
    }

    /// Tries to write 1 % in each tick. Returns the use at the first refusal, and the prefixes named then.
    fn run_away(&mut self, mut key: impl FnMut(usize) -> String) -> (u64, Vec<String>) {
        let mut first = None;
        for number in 0..TICKS * PUTS_PER_PERCENT {
            if !self.cluster.put(&key(number), VALUE_BYTES) {
                first.get_or_insert_with(|| (self.cluster.percent_used(), self.cluster.refused()));
            }
            if number.is_multiple_of(PUTS_PER_PERCENT) {
                self.tick();
            }
        }
        first.expect("the runaway is refused")
    }
}

/// The runaway is refused before all growth ends, under a name that begins with `prefix`, and nobody else is.
fn check(prefix: &str, key: impl Fn(usize) -> String) -> Workload {
    let mut workload = Workload::new(prefix.len() as u64);
    let (percent, names) = workload.run_away(key);
    assert!((100..120).contains(&percent), "{percent}");
    assert!(
        !names.is_empty() && names.iter().all(|name| name.starts_with(prefix)),
        "{names:?}"
    );
    assert!(!workload.was_pod_refused);
    workload
}

#[test]
fn keys_in_one_namespace() {
    check("/registry/configmaps/ci/", |number| {
        format!("/registry/configmaps/ci/{number}")
    });
}

#[test]
fn keys_among_the_steady_pods() {
    check("/registry/pods/ci/", |number| format!("/registry/pods/ci/{number}"));
}

#[test]
fn one_namespace_after_another() {
    check("/registry/configmaps/", |number| {
        format!("/registry/configmaps/{}/{number}", number / 40)
    });
}

#[test]
fn namespace_for_each_key() {
    let mut workload = check("/registry/configmaps/", |number| {
        format!("/registry/configmaps/{number}/k")
    });

    // The deleted keys become history. That must not count against the steady updates.
    workload.cluster.delete("/registry/configmaps/");
    workload.cluster.delete("/registry/crds/");
    (0..MIN_HISTORY + 11).for_each(|_| workload.tick());
    assert!(workload.cluster.put("/registry/configmaps/again/k", VALUE_BYTES));
}

#[test]
fn six_kinds_evenly() {
    check("/registry/kind", |number| {
        format!("/registry/kind{}/default/{number}", number % 6)
    });
}

#[test]
fn three_runaways() {
    check("/registry/kind", |number| {
        format!("/registry/kind{}/ci/{number}", number % 3)
    });
}

#[test]
fn second_runaway_later() {
    let mut workload = check("/registry/first/ci/", |number| format!("/registry/first/ci/{number}"));
    let (_, names) = workload.run_away(|number| format!("/registry/second/ci/{number}"));
    assert!(names.contains(&"/registry/second/ci/".to_owned()), "{names:?}");
    assert!(!workload.was_pod_refused);
}

#[test]
fn keys_without_a_directory() {
    check("/job", |number| format!("/job-{number}"));
}

#[test]
fn hot_key_without_a_directory() {
    check("/status", |_| "/status".to_owned());
}

#[test]
fn hot_loop_over_50_namespaces() {
    check("/registry/secrets/", |number| {
        format!("/registry/secrets/{}/k", number % 50)
    });
}

#[test]
fn rotating_log_of_constant_size_is_never_refused() {
    let mut workload = Workload::new(0);
    let entry = |number: usize| format!("/log/{}/{number:05}", number / 80);
    for number in 0..8 * TICKS {
        workload.cluster.delete(&entry(number));
        assert!(workload.cluster.put(&entry(number + 96), VALUE_BYTES), "{number}");
        if number.is_multiple_of(2) {
            workload.tick();
        }
    }
    assert!(workload.cluster.percent_used() > 100 && !workload.was_pod_refused);
}

#[test]
fn runaway_with_essential_keys() {
    check("/ci/", |number| format!("/ci/{number}/masterleases/k"));
}

/// Each level of the runaway's keys is constant, changes now and then, cycles, or differs for each key.
#[test]
fn random_shapes_of_directories() {
    let seeds = std::env::var("GUARD_SEEDS").map_or(4, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let mut workload = Workload::new(seed);
        let rng = &mut workload.rng;
        let root = *rng.choice(&["", "/", "/ci/", "/registry/events/"]).unwrap();
        let mut levels = Vec::new();
        for _ in 0..rng.usize(..6) {
            levels.push((
                *rng.choice(&[1, 7, 40]).unwrap(),
                *rng.choice(&[1, 3, 50, usize::MAX]).unwrap(),
            ));
        }
        let keys = *rng.choice(&[1, 30, usize::MAX]).unwrap();

        workload.run_away(|number| {
            let number = number % keys;
            let directories = levels
                .iter()
                .map(|(run, cycle)| (number / run % cycle).to_string() + "/");
            format!("{root}{}{number}", directories.collect::<String>())
        });

        // A runaway without a common directory is stopped only when all growth ends.
        assert!(
            root.len() <= 1 || !workload.was_pod_refused,
            "seed {seed}: {root} {levels:?} {keys}"
        );
    }
}
