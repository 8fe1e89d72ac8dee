//! Repeats a connection that fails, so that one lost packet does not pass for a blocked port.

use std::sync::mpsc;
use std::time::Duration;

use crate::client::net::{NoResponse, Reason};

/// A healthy member responds within this time, and then gets only one connection. A silent one costs this much more.
const DELAY: Duration = Duration::from_millis(200);

/// With 30 % loss, a connection and its one retransmission fail in 9 % of the cases, and five of them almost never.
const REPETITIONS: usize = 4;

pub(super) struct Attempts<T> {
    /// That of the attempt that came furthest.
    pub(super) result: Result<T, NoResponse>,
    /// How many connections have timed out although another was established.
    pub(super) lost: usize,
}

/// The repetitions run at the same time, and do not wait for the timeout of the first attempt.
pub(super) fn repeat<T: Send>(attempt: impl Fn() -> Result<T, NoResponse> + Sync) -> Attempts<T> {
    let (sender, receiver) = mpsc::channel();
    let mut results = Vec::new();
    std::thread::scope(|threads| {
        let run = || drop(sender.send(attempt()));
        threads.spawn(run);
        results.extend(receiver.recv_timeout(DELAY));
        if !results.iter().any(has_connected) {
            for _ in 0..REPETITIONS {
                threads.spawn(run);
            }
        }
    });
    results.extend(receiver.try_iter());

    // A refusal beside a success is no loss: the server has just started or stopped.
    let has_timed_out = |result: &&Result<T, NoResponse>| reason(result) == Some(Reason::TimedOut);
    let lost = if results.iter().any(has_connected) {
        results.iter().filter(has_timed_out).count()
    } else {
        0
    };
    let best = results.into_iter().min_by_key(|result| {
        let is_silent = reason(result) == Some(Reason::Unresponsive);
        (result.is_err(), !has_connected(result), is_silent)
    });
    Attempts {
        result: best.expect("each attempt has a result"),
        lost,
    }
}

fn reason<T>(result: &Result<T, NoResponse>) -> Option<Reason> {
    result.as_ref().err().map(|error| error.reason)
}

fn has_connected<T>(result: &Result<T, NoResponse>) -> bool {
    !reason(result).is_some_and(Reason::is_connect_failure)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// The attempts whose bit in `failing` is set fail for the reason `why`.
    fn outcome(failing: u32, why: Reason) -> (Option<Reason>, usize) {
        let count = AtomicUsize::new(0);
        let attempts = repeat(|| match (failing >> count.fetch_add(1, Ordering::Relaxed)) & 1 {
            0 => Ok(()),
            _ => Err(why.with("an error")),
        });
        (reason(&attempts.result), attempts.lost)
    }

    #[test]
    fn connection_fails_only_if_all_attempts_do_and_only_timeouts_are_losses() {
        let all = (1 << (REPETITIONS + 1)) - 1;
        for why in [Reason::TimedOut, Reason::Refused] {
            assert_eq!(outcome(0, why), (None, 0));
            assert_eq!(outcome(all, why), (Some(why), 0));
            for failing in (1..all).step_by(2) {
                let lost = if why == Reason::TimedOut {
                    failing.count_ones()
                } else {
                    0
                };
                assert_eq!(outcome(failing, why), (None, lost as usize));
            }
        }
    }
}
