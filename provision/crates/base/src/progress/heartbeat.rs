//! Periodic lines that show, in a log, that long work continues.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

/// No step may be silent for more than ten seconds. The margin is for busy hosts.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(8);
/// Work that takes longer than this shows that it has begun.
const FIRST_HEARTBEAT: Duration = Duration::from_secs(2);

/// Calls a function periodically until it is dropped. It has its own thread, so the work may block.
#[derive(Debug)]
pub(super) struct Heartbeat {
    stop: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Heartbeat {
    /// For work that has announced itself.
    pub(super) fn start(interval: Duration, print: impl FnMut() + Send + 'static) -> Heartbeat {
        Heartbeat::start_after(interval, interval, print)
    }

    /// For work that has printed nothing yet.
    pub(super) fn start_early(interval: Duration, print: impl FnMut() + Send + 'static) -> Heartbeat {
        Heartbeat::start_after(interval.min(FIRST_HEARTBEAT), interval, print)
    }

    fn start_after(mut silence: Duration, interval: Duration, mut print: impl FnMut() + Send + 'static) -> Heartbeat {
        let (stop, stopped) = mpsc::channel();
        let run = move || {
            while stopped.recv_timeout(silence) == Err(RecvTimeoutError::Timeout) {
                silence = interval;
                print();
            }
        };
        // The work does not depend on its progress lines, so it continues if no thread can be started.
        let thread = std::thread::Builder::new().spawn(run).ok();
        Heartbeat { stop, thread }
    }
}

impl Drop for Heartbeat {
    /// Waits for the thread, so that no heartbeat follows the line with the result.
    fn drop(&mut self) {
        let _ = self.stop.send(());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::TryRecvError;

    use super::*;

    #[test]
    fn heartbeat_repeats_while_its_owner_blocks_and_ends_on_drop() {
        let (sender, lines) = mpsc::channel();
        let heartbeat = Heartbeat::start(Duration::from_millis(1), move || sender.send(()).expect("it is read"));
        assert_eq!(lines.iter().take(3).count(), 3);
        drop(heartbeat);
        lines.try_iter().for_each(drop);
        assert_eq!(lines.try_recv(), Err(TryRecvError::Disconnected));
    }
}
