//! Dispatches events to the watchers of a member.
//!
//! ```text
//! changes ──publish──> Watchers ──deliver──> a queue per stream ──> Stream ──> Client
//!                                                                     ▲
//!                                    history ──CatchUp::plan──────────┘
//! ```
//!
//! [`Watchers`] finds the watchers of each event, encodes the event once for all of them, and puts it into the queues
//! of their streams. No stage blocks on a slower stage: a full queue drops further deliveries and records the first
//! missing revision. The queue's [`WatcherStream`] then reads the missed events from history ([`CatchUp`]) and
//! subscribes to deliveries again. So the cost of a slow client is bounded, and no event is lost or sent twice.
//!
//! The server runs this code in a thread and in the tasks of its connections; the simulation runs it step by step.

mod catch_up;
mod cohorts;
mod event;
mod filter;
mod groups;
mod key_index;
mod limits;
mod missed;
mod queue;
mod stream;
#[cfg(test)]
mod tests;
mod unsent;
mod watchers;

pub use catch_up::{CatchUp, CatchUpPlan, CatchUpStep};
pub use event::EncodedEvents;
pub use filter::{WatchFilter, is_empty_range};
pub use limits::Limits;
pub use queue::{Delivery, ProgressMark};
pub use stream::{NewWatcher, OutgoingEvents, Stopped, WatchSink, WatcherStream};
pub use watchers::{DeliveryStats, PendingDeliveries, Watchers};
