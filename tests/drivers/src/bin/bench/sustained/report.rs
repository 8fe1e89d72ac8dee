//! The figures of a sustained load: a table of the runs on stdout, and their windows on stderr.

#![expect(clippy::print_stdout, reason = "a program that reports figures")]

use std::time::Duration;

use super::counters::Counters;
use crate::measurement::percentile;

const MIB: f64 = (1 << 20) as f64;
/// A server handles a number of nodes well if no window has a p99 above this.
const P99_MILLISECONDS_MAX: f64 = 100.0;

/// The time between two compactions. Rates are per second, and sizes in MiB.
pub(super) struct Window {
    /// From the time at which an update was due to its response, and to each of its events.
    pub(super) latencies: Vec<Duration>,
    pub(super) event_latencies: Vec<Duration>,
    cores: f64,
    heap: f64,
    file: f64,
    /// Not a number if the device's counters are unknown.
    flush_rate: f64,
    device_rate: f64,
    write_bytes_rate: f64,
}

pub(super) struct Run {
    windows: Vec<Window>,
    pub(super) failed_calls: usize,
}

/// A column: its heading, its decimal places, its figure for a window, and how the windows of a run are combined.
struct Column(&'static str, usize, fn(&Window) -> f64, fn(&mut [f64]) -> f64);

const WORST_P99: Column = Column("worst p99 ms", 0, |it| percentile(&it.latencies, 99), maximum);
const COLUMNS: [Column; 9] = [
    Column("cores", 3, |it| it.cores, mean),
    Column("p50 ms", 1, |it| percentile(&it.latencies, 50), median),
    WORST_P99,
    Column("of events", 0, |it| percentile(&it.event_latencies, 99), maximum),
    Column("heap MiB", 0, |it| it.heap, maximum),
    Column("file MiB", 0, |it| it.file, maximum),
    Column("flushes/s", 0, |it| it.flush_rate, mean),
    Column("disk MiB/s", 1, |it| it.device_rate, mean),
    Column("`write_bytes` MiB/s", 1, |it| it.write_bytes_rate, mean),
];

impl Window {
    pub(super) fn new(before: &Counters, after: &Counters) -> Window {
        let seconds = (after.at - before.at).as_secs_f64();
        let rate = |before: u64, after: u64| (after - before) as f64 / seconds;
        let device = before.device.zip(after.device);
        Window {
            latencies: Vec::new(),
            event_latencies: Vec::new(),
            cores: (after.cpu_time - before.cpu_time).as_secs_f64() / seconds,
            heap: after.heap_bytes as f64 / MIB,
            file: after.file_bytes as f64 / MIB,
            flush_rate: device.map_or(f64::NAN, |(a, b)| rate(a.flushes, b.flushes)),
            device_rate: device.map_or(f64::NAN, |(a, b)| rate(a.written_bytes, b.written_bytes) / MIB),
            write_bytes_rate: rate(before.write_bytes, after.write_bytes) / MIB,
        }
    }
}

impl Run {
    pub(super) fn new(mut windows: Vec<Window>, failed_calls: usize) -> Run {
        for window in &mut windows {
            window.latencies.sort_unstable();
            window.event_latencies.sort_unstable();
        }
        Run { windows, failed_calls }
    }

    pub(super) fn print_windows(&self, nodes: u64, server: &str) {
        for (number, window) in (1..).zip(&self.windows) {
            let cell = |Column(name, places, figure, _): &Column| format!("{name} {:.places$}", figure(window));
            let cells = COLUMNS.each_ref().map(cell).join(", ");
            eprintln!("{server}, {nodes} nodes, window {number}: {cells}");
        }
    }
}

impl Column {
    fn of_runs(&self, runs: &[Run]) -> Vec<f64> {
        let Column(_, _, figure, combine) = self;
        let of_run = |run: &Run| combine(&mut run.windows.iter().map(figure).collect::<Vec<_>>());
        runs.iter().map(of_run).collect()
    }

    /// The median of the runs. Tails vary most, so their cell also has the range.
    fn cell(&self, runs: &[Run]) -> String {
        let (places, mut figures) = (self.1, self.of_runs(runs));
        let cell = format!("{:.places$}", median(&mut figures));
        match figures[..] {
            [least, .., most] if self.0 == WORST_P99.0 => format!("{cell} ({least:.places$} to {most:.places$})"),
            _ => cell,
        }
    }
}

pub(super) fn print_header() {
    let names = COLUMNS.map(|Column(name, ..)| name).join(" | ");
    println!("\n| nodes | server | {names} | failed calls |");
    println!("|--:|---|{}", "--:|".repeat(COLUMNS.len() + 1));
}

pub(super) fn print_idle(server: &str, idle: &Window) {
    let Window { cores, heap, .. } = idle;
    println!("| idle | {server} | {cores:.3} | | | | {heap:.0} | | | | | |");
}

pub(super) fn print_row(nodes: u64, server: &str, runs: &[Run]) {
    let cells = COLUMNS.map(|column| column.cell(runs)).join(" | ");
    let failed_calls: usize = runs.iter().map(|run| run.failed_calls).sum();
    println!("| {nodes} | {server} | {cells} | {failed_calls} |");
}

pub(super) fn has_low_p99(runs: &[Run]) -> bool {
    runs.iter().all(|run| run.failed_calls == 0) && median(&mut WORST_P99.of_runs(runs)) < P99_MILLISECONDS_MAX
}

pub(super) fn print_limit(server: &str, nodes: Option<u64>) {
    let nodes = nodes.map_or("none of these".to_owned(), |nodes| nodes.to_string());
    println!("Most nodes with a p99 under {P99_MILLISECONDS_MAX} ms, {server}: {nodes}.");
}

fn mean(figures: &mut [f64]) -> f64 {
    figures.iter().sum::<f64>() / figures.len() as f64
}

/// Sorts the figures.
fn median(figures: &mut [f64]) -> f64 {
    figures.sort_unstable_by(f64::total_cmp);
    figures[figures.len() / 2]
}

fn maximum(figures: &mut [f64]) -> f64 {
    figures.iter().copied().fold(0.0, f64::max)
}
