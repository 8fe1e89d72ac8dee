//! Handlers for the signals that would end a command at a bad moment.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use crate::command::runtime;

/// Installs handlers for SIGTERM and SIGINT. Either signal then sets the returned flag, and ends the process only after
/// `timeout`.
///
/// # Errors
/// When the handlers cannot be installed.
pub(crate) fn catch_termination(timeout: Duration) -> std::io::Result<Arc<AtomicBool>> {
    let runtime = runtime::current_thread()?;
    let (mut terminate, mut interrupt) = {
        let _entered = runtime.enter();
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?)
    };
    let flag = Arc::new(AtomicBool::new(false));
    let is_caught = flag.clone();
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        });
        is_caught.store(true, Ordering::Relaxed);
        std::thread::sleep(timeout);
        std::process::exit(1);
    });
    Ok(flag)
}

/// Handles SIGHUP, so that this process survives when the operator's terminal disconnects.
///
/// # Errors
/// When the handler cannot be installed.
pub(crate) fn ignore_hangup() -> std::io::Result<()> {
    let runtime = runtime::current_thread()?;
    let _inside = runtime.enter();
    // The handler stays installed for the lifetime of the process, even without a listener.
    signal(SignalKind::hangup()).map(drop)
}
