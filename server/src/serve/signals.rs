//! The signals that the process handles, from its start.
//!
//! In a container this is process 1, for which the kernel discards signals that have their default action. It keeps
//! blocked ones. So all threads block these signals, and one thread waits for them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::signal::{SigSet, Signal, raise};
use tokio::sync::{Notify, watch};

/// Handles SIGTERM, SIGINT and SIGHUP.
pub struct Signals {
    is_graceful: Arc<AtomicBool>,
    received: watch::Receiver<Option<Signal>>,
    hangup: Arc<Notify>,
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
        let hangup = Arc::new(Notify::new());
        let signals = Signals {
            is_graceful: is_graceful.clone(),
            received,
            hangup: hangup.clone(),
        };
        let wait = move || loop {
            match handled().wait().expect("the signals are valid") {
                Signal::SIGHUP => hangup.notify_one(),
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

    /// Waits for SIGHUP. Signals that arrive while nobody waits complete the next call, and count as one.
    pub(super) async fn hangup(&self) {
        self.hangup.notified().await;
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
