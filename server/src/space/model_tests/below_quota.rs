//! The guard is never worse than none: it refuses no write before a store without it does.

use fastrand::Rng;

use super::cluster::{Cluster, QUOTA};

/// A client that creates, updates or replaces keys.
struct Writer {
    directory: &'static str,
    value_bytes: usize,
    /// It updates its keys once it has this many.
    keys: usize,
    /// It deletes the key that it has written this many puts ago.
    lifetime: usize,
    keys_per_subdirectory: usize,
    puts: usize,
}

impl Writer {
    fn random(rng: &mut Rng) -> Writer {
        let directories = ["", "/v1/", "/v2/", "/registry/pods/", "/registry/secrets/prod/"];
        Writer {
            directory: rng.choice(directories).unwrap(),
            value_bytes: rng.usize(1000..40_000),
            keys: rng.choice([1, 20, usize::MAX]).unwrap(),
            lifetime: rng.choice([10, 150, usize::MAX]).unwrap(),
            keys_per_subdirectory: rng.choice([1, 40, usize::MAX]).unwrap(),
            puts: 0,
        }
    }

    fn key(&self, put: usize) -> String {
        let number = put % self.keys;
        format!("{}{}/{number:05}", self.directory, number / self.keys_per_subdirectory)
    }
}

/// Returns the percentage of its quota that the guarded store has in use when the other one is full.
fn run_until_unguarded_store_is_full(seed: u64) -> u64 {
    let mut rng = Rng::with_seed(seed);
    let (mut guarded, mut unguarded) = (Cluster::new(1), Cluster::new(1));
    guarded.scan_entries = rng.u64(1..60);
    unguarded.guard().set_quota(Some(QUOTA), None);

    // One writer keeps growing, so that each workload reaches the quota.
    let mut writers: Vec<Writer> = (0..rng.usize(1..5)).map(|_| Writer::random(&mut rng)).collect();
    (writers[0].keys, writers[0].lifetime) = (usize::MAX, usize::MAX);
    let (puts_per_tick, puts_per_compaction) = (rng.usize(2..30), rng.usize(50..1000));

    for step in 1_usize.. {
        let writer = rng.choice(&mut writers).unwrap();
        if unguarded.is_out_of_space(writer.value_bytes) {
            break;
        }

        writer.puts += 1;
        let key = writer.key(writer.puts);
        for store in [&mut guarded, &mut unguarded] {
            let is_accepted = !store.is_out_of_space(writer.value_bytes) && store.put(&key, writer.value_bytes);
            assert!(
                is_accepted,
                "seed {seed}: {key} is refused at {} %",
                store.percent_used()
            );
            if let Some(old) = writer.puts.checked_sub(writer.lifetime) {
                store.delete(&writer.key(old));
            }
            if step.is_multiple_of(puts_per_compaction) {
                store.compact(store.view().revision());
            }
            if step.is_multiple_of(puts_per_tick) {
                store.tick();
            }
        }
    }
    guarded.percent_used()
}

#[test]
fn guard_refuses_nothing_until_an_unguarded_store_is_full() {
    let seeds = std::env::var("GUARD_SEEDS").map_or(24, |seeds| seeds.parse().unwrap());
    let highest = (0..seeds).map(run_until_unguarded_store_is_full).max();
    assert!(highest >= Some(97), "no workload came near the quota: {highest:?}");
}
