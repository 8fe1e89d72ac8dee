//! The measurements of one load on one server, and the comparison of two servers.

use std::time::{Duration, Instant};

use holdfast_tests::member::Member;
use nix::time::ClockId;

/// The result of one load on one server, over all rounds.
#[derive(Default)]
pub(crate) struct Measurement {
    /// The latency of each operation.
    latencies: Vec<Duration>,
    /// The total duration of the load.
    time: Duration,
    /// The CPU time that the server used during the load.
    server_time: Duration,
    /// The CPU time that this client used.
    client_time: Duration,
}

impl Measurement {
    /// Adds a round on these members. `load` runs until the time that it is given, and returns its latencies.
    #[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
    pub(crate) async fn add(
        &mut self,
        members: &[Member],
        seconds: u64,
        load: impl AsyncFnOnce(Instant) -> Vec<Duration>,
    ) {
        let servers = || members.iter().map(Member::cpu_time).sum::<Duration>();
        let client = || Duration::from(ClockId::CLOCK_PROCESS_CPUTIME_ID.now().expect("a clock"));
        let (start, servers_before, client_before) = (Instant::now(), servers(), client());
        let latencies = load(start + Duration::from_secs(seconds)).await;
        self.time += start.elapsed();
        self.server_time += servers() - servers_before;
        self.client_time += client() - client_before;
        self.latencies.extend(latencies);
    }

    fn rate(&self) -> f64 {
        self.latencies.len() as f64 / self.time.as_secs_f64()
    }

    fn server_microseconds(&self) -> f64 {
        self.microseconds_each(self.server_time)
    }

    fn microseconds_each(&self, time: Duration) -> f64 {
        time.as_secs_f64() * 1e6 / self.latencies.len() as f64
    }

    fn percentile(&self, percent: usize) -> f64 {
        percentile(&self.latencies, percent)
    }
}

/// A latency in milliseconds; the latencies must be sorted.
pub(crate) fn percentile(latencies: &[Duration], percent: usize) -> f64 {
    let last = latencies.len().saturating_sub(1);
    let found = latencies.get(last * percent / 100);
    found.map_or(0.0, |latency| latency.as_secs_f64() * 1e3)
}

/// Prints the command and the hardware.
#[expect(clippy::print_stdout, reason = "a program that reports figures")]
pub(crate) fn print_command() {
    let command: Vec<String> = std::env::args().skip(1).collect();
    let command = format!("target/release/bench {}", command.join(" "));
    println!("`{}` on {}:", command.trim_end(), hardware());
}

/// Prints the head of a table in Markdown.
#[expect(clippy::print_stdout, reason = "a program that reports figures")]
pub(crate) fn print_header(title: &str) {
    println!(
        "\n| {title} | CPU saved | CPU µs/call | etcd | calls/s | etcd | p50 ms | etcd | p99 ms | etcd | client µs |"
    );
    println!("|---|{}", "--:|".repeat(10));
}

/// Describes the hardware, such as "2 x Intel Xeon, 23 GiB of memory".
fn hardware() -> String {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let value = |text: &str, key: &str| {
        let line = text.lines().find(|line| line.starts_with(key));
        let value = line.and_then(|line| line.split_once(':'));
        value.map_or("unknown".to_owned(), |(_, value)| value.trim().to_owned())
    };
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let memory = value(&read("/proc/meminfo"), "MemTotal");
    let kibibytes: u64 = memory.trim_end_matches(" kB").parse().unwrap_or(0);
    format!(
        "{processors} x {}, {} GiB of memory",
        value(&read("/proc/cpuinfo"), "model name"),
        kibibytes >> 20
    )
}

/// Prints a table row with holdfast first. Returns etcd's CPU time divided by holdfast's.
#[expect(clippy::print_stdout, reason = "a program that reports figures")]
pub(crate) fn print_load(name: &str, measured: &mut [Measurement; 2]) -> f64 {
    for server in measured.iter_mut() {
        server.latencies.sort_unstable();
    }
    let [ours, theirs] = measured;
    let ratio = theirs.server_microseconds() / ours.server_microseconds();
    println!(
        "| {name} | **{ratio:.1}x** | {:.1} | {:.1} | {:.0} | {:.0} | {:.2} | {:.2} | {:.2} | {:.2} | {:.1} |",
        ours.server_microseconds(),
        theirs.server_microseconds(),
        ours.rate(),
        theirs.rate(),
        ours.percentile(50),
        theirs.percentile(50),
        ours.percentile(99),
        theirs.percentile(99),
        ours.microseconds_each(ours.client_time),
    );
    ratio
}
