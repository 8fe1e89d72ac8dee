//! Commands are synchronous, and block on a runtime where a library is asynchronous.

use tokio::runtime::{Builder, Runtime};

/// A runtime with I/O, signals and timers. Its tasks run only while a thread blocks on it.
pub(crate) fn current_thread() -> std::io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}
