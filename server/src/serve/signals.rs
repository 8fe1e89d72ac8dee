//! The signals that the process handles, from its start.
//!
//! In a container this is process 1, for which the kernel discards signals that have their default action. It keeps
//! blocked ones. So all threads block these signals, and one thread waits for them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::signal::{SigSet, Signal, raise};
use tokio::sync::watch;

/// Handles SIGTERM, SIGINT and SIGHUP.
pub struct Signals {
    is_graceful: Arc<AtomicBool>,
    received: watch::Receiver<Option<Signal>>,
}

fn handled() -> SigSet {
    SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP])
}

impl Signals {
    /// Keeps the signals pending. Call it before any thread is started, because threads inherit the mask.
    pub fn block() {
        handled().thread_block().expect("the signals are valid");
    }

    /// Gives the signals their usual effect again, for a process that is no server.
    pub fn unblock() {
        handled().thread_unblock().expect("the signals are valid");
    }

    /// Starts to handle the blocked signals. Until the member runs, SIGTERM and SIGINT end the process at once.
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn handle() -> io::Result<Signals> {
        let (sender, received) = watch::channel(None);
        let is_graceful = Arc::new(AtomicBool::new(false));
        let signals = Signals {
            is_graceful: is_graceful.clone(),
            received,
        };
        let wait = move || loop {
            match handled().wait().expect("the signals are valid") {
                // Hooks send this after renewing a certificate or rotating a log. Certificates are reloaded
                // automatically, and systemd would treat termination by SIGHUP as a clean exit.
                Signal::SIGHUP => tracing::info!("received SIGHUP; there is nothing to reload"),
                signal if is_graceful.load(Ordering::Acquire) => {
                    sender.send_modify(|it| *it = Some(signal));
                }
                signal => terminate(signal),
            }
        };
        std::thread::Builder::new()
            .name("signals".to_owned())
            .spawn::<_, ()>(wait)?;
        Ok(signals)
    }

    /// From this call on, SIGTERM and SIGINT complete the future with their name instead of ending the process.
    pub(super) fn stop_gracefully(&self) -> impl Future<Output = &'static str> {
        self.is_graceful.store(true, Ordering::Release);
        let mut received = self.received.clone();
        async move {
            let signal = received.wait_for(Option::is_some).await;
            signal.ok().and_then(|it| *it).expect("the thread never ends").as_str()
        }
    }
}

fn terminate(signal: Signal) -> ! {
    Signals::unblock();
    // This returns in process 1, which then exits as etcd does.
    let _ = raise(signal);
    std::process::exit(0)
}
