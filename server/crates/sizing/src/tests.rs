//! Compares the model with a simulated store, which keeps a list of its superseded records and compacts like the server.

use std::collections::VecDeque;

use super::*;

const MIB: f64 = (1 << 20) as f64;
const GIB: f64 = 1024.0 * MIB;
const HOURLY: HistoryPolicy = HistoryPolicy {
    periodic_millis: 3_600_000,
    revisions: 0,
    kubernetes_millis: 0,
    early_millis: None,
};

/// A load at one time, in bytes per second. Negative growth deletes keys.
#[derive(Clone, Copy)]
struct Load {
    updates: f64,
    growth: f64,
}

/// A store with a periodic compaction of one hour, which advances in steps of a minute.
#[derive(Clone)]
struct Store {
    minute: u32,
    live: f64,
    written: f64,
    /// The bytes that were superseded in each minute since the compacted revision.
    past: VecDeque<f64>,
    samples: Vec<LoadSample>,
}

impl Store {
    fn with_live(live: f64) -> Store {
        let mut store = Store {
            minute: 0,
            live,
            written: live,
            past: VecDeque::new(),
            samples: Vec::new(),
        };
        store.sample();
        store
    }

    fn used(&self) -> f64 {
        self.live + self.past.iter().sum::<f64>()
    }

    /// Returns the largest size within these seconds. `load` gets the time since the store's start.
    fn run(&mut self, seconds: f64, mut load: impl FnMut(f64) -> Load) -> f64 {
        let mut largest: f64 = 0.0;
        for _ in 0..(seconds / MINUTE) as u32 {
            let Load { updates, growth } = load(f64::from(self.minute) * MINUTE);
            self.minute += 1;
            self.live += growth * MINUTE;
            self.written += (updates + growth.max(0.0)) * MINUTE;
            self.past.push_back((updates - growth.min(0.0)) * MINUTE);
            largest = largest.max(self.used());
            if self.minute.is_multiple_of(60) {
                self.past.drain(..self.past.len() - 60);
            }
            // Long runs would spend their time on thinning the samples.
            if self.minute < 600 || self.minute.is_multiple_of(20) {
                self.sample();
            }
        }
        largest
    }

    fn sample(&mut self) {
        let total = |bytes: f64| {
            Some(RecordTotal {
                records: 0,
                bytes: bytes as u64,
            })
        };
        let sample = LoadSample {
            millis: u64::from(self.minute) * 60_000,
            live: total(self.live),
            past: total(self.used() - self.live),
            used_bytes: self.used() as u64,
            written: total(self.written),
            revisions: (self.written / 1000.0) as u64,
            requests: 0,
        };
        append(&mut self.samples, sample);
    }

    fn series(&self) -> Series<'_> {
        Series::new(&self.samples).expect("samples")
    }

    fn forecast(&self, quota: f64, history: HistoryPolicy) -> Forecast {
        forecast(&LoadRecord {
            samples: self.samples.clone(),
            quota: quota as u64,
            file_bytes: self.used() as u64,
            used_bytes: self.used() as u64,
            history: Some(history),
            has_space_alarm: false,
        })
    }
}

fn steady(updates: f64, growth: f64) -> impl Fn(f64) -> Load {
    move |_| Load { updates, growth }
}

#[track_caller]
fn assert_close(predicted: f64, actual: f64, tolerance: f64) {
    assert!(
        (predicted / actual - 1.0).abs() <= tolerance,
        "predicted {predicted}, but it was {actual}"
    );
}

#[test]
fn projection_matches_the_largest_size_up_to_its_horizon() {
    for seed in 0..12 {
        let mut random = fastrand::Rng::with_seed(seed);
        let (live, updates) = (random.f64() * GIB, random.f64() * 100_000.0);
        let growth = if random.bool() { random.f64() * 2_000.0 } else { 0.0 };
        let (cycle, factor) = (random.f64() * 0.8, 1.0 + random.f64() * 2.0);
        let mut load = |time: f64, factor: f64| Load {
            updates: factor * updates * (1.0 + cycle * (time / DAY * std::f64::consts::TAU).sin()),
            growth: factor * growth * (0.5 + random.f64()),
        };

        let mut observed = Store::with_live(live);
        observed.run(DAY, |time| load(time, 1.0));
        let projection = project(observed.series(), HOURLY, factor);
        assert_close(projection.horizon, 12.0 * DAY, 0.0);

        let mut grown = Store::with_live(observed.live * factor);
        let largest = grown.run(projection.horizon, |time| load(time, factor));
        assert_close(projection.live + projection.history, largest, 0.1);
    }
}

#[test]
fn nightly_job_counts_with_its_peak() {
    // The job adds 360 MB in an hour, and deletes them in the next.
    let job = |time: f64| Load {
        updates: 100.0,
        growth: [100_000.0, -100_000.0]
            .get((time % DAY / HOUR) as usize)
            .copied()
            .unwrap_or(0.0),
    };
    let mut store = Store::with_live(100.0 * MIB);
    let largest = store.run(3.5 * DAY, job);
    let projection = project(store.series(), HOURLY, 1.0);
    assert_close(projection.live + projection.history, largest, 0.1);
    assert_eq!(store.forecast(2.0 * GIB, HOURLY), Forecast::Never { span: 3.5 * DAY });
}

#[test]
fn import_is_no_trend() {
    for import_hour in [0.0, 5.0, 12.0, 20.0] {
        let mut store = Store::with_live(10.0 * MIB);
        store.run(DAY, |time| Load {
            updates: 1_000.0,
            growth: if (time / HOUR).floor() == import_hour {
                200_000.0
            } else {
                0.0
            },
        });
        assert_eq!(store.series().trend(DAY).live_bytes, 0.0, "import at {import_hour}");
        assert_close(project(store.series(), HOURLY, 1.0).inflow_per_second, 1_000.0, 0.001);
    }
}

#[test]
fn trend_reaches_only_twelve_times_as_far_as_the_observation() {
    let mut store = Store::with_live(100.0 * MIB);
    store.run(5.0 * MINUTE, steady(0.0, 1_000.0));
    let sentence = |quota| store.forecast(quota, HOURLY).to_string();
    assert_eq!(
        sentence(2.0 * GIB),
        "The database grows, but not to the quota within 1 hour (observed: 5 minutes)."
    );
    assert_eq!(
        sentence(0.2 * GIB),
        "If the growth of only 5 minutes went on, the quota would be reached in 30 hours."
    );
    assert_close(
        project(store.series(), HOURLY, 1.0).live,
        store.live + 1_000.0 * HOUR,
        0.001,
    );
    assert_eq!(store.series().trend(YEAR).superseded_rate, None);

    store.run(3.0 * DAY - 5.0 * MINUTE, steady(0.0, 1_000.0));
    let left = store.forecast(2.0 * GIB, HOURLY).seconds_left().expect("a date");
    assert_close(left as f64, (2.0 * GIB - store.live) / 1_000.0, 0.01);
}

#[test]
fn rising_rate_of_writes_is_a_trend_of_the_history() {
    let rising = |time: f64| Load {
        updates: 10_000.0 + 1_000.0 * time / DAY,
        growth: 0.0,
    };
    let mut store = Store::with_live(10.0 * MIB);
    store.run(8.0 * DAY, rising);
    let projection = project(store.series(), HOURLY, 1.0);
    assert_close(projection.history, rising(104.0 * DAY).updates * 2.0 * HOUR, 0.1);
}

#[test]
fn quiet_weeks_do_not_hide_a_runaway() {
    let mut store = Store::with_live(100.0 * MIB);
    store.run(2.0 * WEEK, steady(1_000.0, 0.0));
    assert_eq!(store.forecast(2.0 * GIB, HOURLY), Forecast::Never { span: 2.0 * WEEK });
    assert_eq!(store.samples.len(), 512);

    for runaway in [steady(500_000.0, 0.0), steady(0.0, 500_000.0)] {
        let mut store = store.clone();
        store.run(20.0 * MINUTE, runaway);
        let left = store.forecast(2.0 * GIB, HOURLY).seconds_left().expect("a date");
        assert_close(left as f64, (2.0 * GIB - store.used()) / 500_000.0, 0.05);
    }
}

#[test]
fn each_compaction_bounds_the_history() {
    let mut store = Store::with_live(MIB);
    store.run(HOUR, steady(100_000.0, 0.0));
    let off = HistoryPolicy::default();
    let history = |policy, growth| project(store.series(), policy, growth).history;

    let kubernetes = HistoryPolicy {
        kubernetes_millis: 300_000,
        ..HOURLY
    };
    assert_close(history(kubernetes, 1.0), 100_000.0 * 10.0 * MINUTE, 0.001);
    // A revision has 1,000 bytes. Their number is fixed, but the five minutes until the next compaction grow with the load.
    let revisions = HistoryPolicy {
        revisions: 50_000,
        ..off
    };
    assert_close(
        history(revisions, 2.0),
        50_000.0 * 1_000.0 + 200_000.0 * 5.0 * MINUTE,
        0.001,
    );
    assert_close(history(off, 1.0), 100_000.0 * 13.0 * HOUR, 0.001);

    let left = |policy| store.forecast(0.5 * GIB, policy).seconds_left();
    let guarded = HistoryPolicy {
        early_millis: Some(300_000),
        ..HOURLY
    };
    assert_eq!([off, HOURLY].map(left), [Some(1_758); 2]);
    assert_eq!([kubernetes, revisions, guarded].map(left), [None; 3]);
}

#[test]
fn any_samples_give_finite_figures() {
    for seed in 0..200 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut number = || random.u64(..) >> random.u32(0..64) >> random.u32(0..64);
        let samples = Vec::from_iter((0..=seed % 5).map(|_| {
            let [live, past, written] = [(); 3].map(|()| {
                let (records, bytes) = (number(), number());
                Some(RecordTotal { records, bytes })
            });
            LoadSample {
                millis: number(),
                live,
                past,
                used_bytes: number(),
                written,
                revisions: number(),
                requests: number(),
            }
        }));
        let record = LoadRecord {
            samples,
            quota: number(),
            history: Some(HOURLY),
            ..LoadRecord::default()
        };
        let projection = project(Series::new(&record.samples).expect("samples"), HOURLY, 2.0);
        assert!(projection.file().is_finite(), "{record:?}");
        assert!(!forecast(&record).to_string().is_empty());
    }
}
