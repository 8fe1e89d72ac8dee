//! Passes log lines to a thread that writes them, so that a stalled log file, pipe or journal blocks no other thread.

use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Lines are dropped, and counted, while this many bytes wait for the output: about 20,000 lines.
const QUEUED_BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
pub(super) struct LogQueue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    lines: Vec<String>,
    /// The size of `lines`, and of the lines that are being written.
    bytes: usize,
    dropped: u64,
}

impl LogQueue {
    /// Starts the thread that writes to `output`. It runs until the process exits.
    pub(super) fn start(output: impl Write + Send + 'static) -> io::Result<Arc<LogQueue>> {
        let queue = Arc::new(LogQueue::default());
        let writer = queue.clone();
        let thread = std::thread::Builder::new().name("log".to_owned());
        thread.spawn(move || writer.write_to(output))?;
        Ok(queue)
    }

    pub(super) fn push(&self, line: String) {
        let mut state = self.lock();
        if state.bytes >= QUEUED_BYTES_MAX {
            state.dropped += 1;
            return;
        }
        state.bytes += line.len();
        state.lines.push(line);
        self.changed.notify_all();
    }

    /// Waits until all lines are written, or for `timeout`.
    pub(super) fn flush(&self, timeout: Duration) {
        let is_busy = |state: &mut State| state.bytes > 0;
        let waited = self.changed.wait_timeout_while(self.lock(), timeout, is_busy);
        drop(waited);
    }

    fn write_to(&self, mut output: impl Write) {
        loop {
            let waited = self.changed.wait_while(self.lock(), |it| it.lines.is_empty());
            let lines = std::mem::take(&mut waited.unwrap_or_else(PoisonError::into_inner).lines);
            for line in &lines {
                // One call for each line. If the log cannot be written, there is nowhere to report it.
                let _ = output.write_all(line.as_bytes());
            }
            let mut state = self.lock();
            state.bytes -= lines.iter().map(String::len).sum::<usize>();
            let has_capacity = state.bytes < QUEUED_BYTES_MAX / 2;
            let dropped = has_capacity.then(|| std::mem::take(&mut state.dropped));
            drop(state);
            if let Some(lines @ 1..) = dropped {
                tracing::error!(lines, "dropped log lines, because a log output was too slow");
            }
            self.changed.notify_all();
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // No update can panic halfway.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn stalled_output_blocks_nobody_and_gets_the_oldest_lines_in_order() {
        let (reader, writer) = io::pipe().expect("a pipe");
        let queue = LogQueue::start(writer).expect("a thread");
        let line = |number: usize| format!("{number:1023}\n");
        let pushed = 2 * QUEUED_BYTES_MAX / 1024;
        (0..pushed).for_each(|number| queue.push(line(number)));
        queue.flush(Duration::ZERO);
        let kept = pushed - usize::try_from(queue.lock().dropped).expect("a small number");
        assert!((pushed / 2..pushed * 3 / 4).contains(&kept), "{kept}");

        let numbers: Vec<usize> = BufReader::new(reader)
            .lines()
            .take(kept)
            .map(|it| it.expect("a line").trim().parse().expect("a number"))
            .collect();
        assert!(numbers.is_sorted() && numbers[pushed / 2 - 1] == pushed / 2 - 1);
    }
}
