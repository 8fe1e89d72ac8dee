//! Simulates a whole cluster in one thread, with a simulated clock, network and disk. A seed replays a run exactly.
//!
//! Consensus, the log, the state machine, the key space, the database file and the watches are the real code. Threads,
//! network and time are simulated: see `member.rs`, `applier.rs` and `watches.rs` for the threads.
//!
//! - `SIM_SEED=n` replays one seed and prints every step; `SIM_BUG=name` adds a planted bug.
//! - `SIM_SEEDS=n` sets the number of seeds, `SOAK_SECONDS=s` the duration of a soak test, and `SOAK_SEED` its first
//!   seed.

mod applier;
mod checks;
mod clients;
mod data_dir;
mod faults;
mod host;
mod leases;
mod member;
mod model;
mod network;
mod planted_bugs;
mod progress;
mod restarts;
mod rollbacks;
mod run;
mod scenario;
mod seeds;
mod watchers;
mod watches;
mod world;
