//! What the command-line tools use besides the configuration: they must read and write data exactly as a member does.

pub use crate::client::{ClientTimeouts, DialError, DialTarget, error_chain};
pub use crate::rpc::prefix::prefix_range;
pub use crate::rpc::wire;
pub use crate::startup::bootstrap::{QueryError, bootstrap_entries, first_members, own_member};
pub use crate::sys::clock;
pub use crate::telemetry::logging::format_size;
pub use crate::telemetry::usage::{KeyUsage, UsageByPrefix, directory, total};
