//! Feeds random input to every decoder: valid inputs that were truncated, mutated and spliced. A decoder may reject
//! them; it must not panic, hang, or allocate memory without bound.
//!
//! Formats with a checksum are tested twice: once as mutated, and once with a corrected checksum, so that the input
//! passes the checksum test and reaches the decoder.
//!
//! `FUZZ_SECONDS` is the time for all targets together, `FUZZ_SEED` the initial seed; the job `fuzz` sets both. Every
//! failure names the seed of its input: `FUZZ_INPUT` with that number runs this input alone. `FUZZ_TARGET` selects
//! the targets whose names contain it.

mod corpus;
mod framing;
mod monitor;
mod mutate;
mod targets;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use monitor::{monitored, start_watchdog};
use mutate::{Rng, mutated_input};
use targets::{FuzzTarget, targets};

/// Time for all targets in an ordinary test run.
const SECONDS: u64 = 20;
/// Minimum number of inputs per target, however slow the machine is.
const INPUTS_MIN: u64 = 50;
/// Maximum number of inputs per target in an ordinary test run, however fast the machine is. The fast targets are known
/// to pass this many inputs, and the slow targets twenty times as many as they get in a run. A failure should therefore
/// come from a code change.
const INPUTS_MAX: u64 = 100_000;
/// Memory that an empty input may take: files are read in chunks of 1 MiB.
const MEMORY_BYTES_BASE: usize = (1 << 20) + (64 << 10);

/// [X7]
#[test]
#[ignore = "slow"]
#[expect(clippy::print_stdout, reason = "reports how much was tested")]
#[expect(clippy::disallowed_methods, reason = "the given time decides how much is tested")]
fn decoders_survive_mutated_input() {
    let number = |name| {
        std::env::var(name).ok().map(|text| {
            let number: Result<u64, _> = text.parse();
            number.unwrap_or_else(|_| panic!("{name} is not a number"))
        })
    };
    let (seconds, inputs_max) = match number("FUZZ_SECONDS") {
        Some(seconds) => (seconds, u64::MAX),
        None => (SECONDS, INPUTS_MAX),
    };
    let seed = number("FUZZ_SEED").unwrap_or(20_261_126);
    check_monitors();
    start_watchdog();
    let (mut targets, _scratch) = targets();
    if let Ok(part) = std::env::var("FUZZ_TARGET") {
        targets.retain(|target| target.name.contains(&part));
    }
    assert!(!targets.is_empty(), "FUZZ_TARGET matches no target");
    let share = Duration::from_millis(seconds * 1000 / targets.len() as u64);
    for target in &targets {
        for input in &target.corpus {
            let accepted = (target.read)(input);
            assert!(accepted, "{} rejects a valid input", target.name);
        }
        if let Some(seed) = number("FUZZ_INPUT") {
            run_input(target, seed);
            continue;
        }
        let mut rng = Rng::new(seed);
        let started = Instant::now();
        let (mut tried, mut accepted) = (0, 0);
        while tried < INPUTS_MIN || tried < inputs_max && started.elapsed() < share {
            accepted += u64::from(run_input(target, rng.next_u64()));
            tried += 1;
        }
        println!("{}: {tried} inputs, {accepted} of them taken", target.name);
    }
}

/// Creates the input for `seed` and passes it to the target. Returns whether the target accepted the input.
fn run_input(target: &FuzzTarget, seed: u64) -> bool {
    let input = mutated_input(&target.corpus, &mut Rng::new(seed));
    let read = || catch_unwind(AssertUnwindSafe(|| (target.read)(&input)));
    let (result, peak) = monitored(target.name, seed, read);
    let reproduce = format!("{}; reproduce with FUZZ_INPUT={seed}", target.name);
    let Ok(accepted) = result else {
        let hexadecimal: String = input.iter().map(|byte| format!("{byte:02x}")).collect();
        panic!("panics over {hexadecimal}: {reproduce}");
    };
    let bound = MEMORY_BYTES_BASE + target.memory_per_byte * input.len();
    assert!(
        peak <= bound,
        "{} bytes of input took {peak} bytes of memory, more than {bound}: {reproduce}",
        input.len()
    );
    accepted
}

/// Checks that the memory monitor counts allocations correctly.
fn check_monitors() {
    let (bytes, peak) = monitored("the test itself", 0, || {
        let mut bytes = vec![1u8; 3 << 20];
        bytes.resize(5 << 20, 1);
        drop(vec![1u8; 2 << 20]);
        bytes.len()
    });
    assert_eq!(bytes, 5 << 20);
    assert!((7 << 20..9 << 20).contains(&peak), "counted {peak} bytes");
}
