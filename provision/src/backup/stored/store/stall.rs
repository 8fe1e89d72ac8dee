//! Tells a request that hangs from one that is only slow.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use dialer::Stream;
use tokio::sync::Notify;
use tokio_util::io::InspectWriter;

/// Runs `exchange` on `stream`. Returns `None` once the stream has accepted no data for the duration `limit`.
pub(super) async fn unless_stalled<F: Future>(
    stream: Box<dyn Stream>,
    limit: Duration,
    exchange: impl FnOnce(Box<dyn Stream>) -> F,
) -> Option<F::Output> {
    let progress = Arc::new(Notify::new());
    let reporter = progress.clone();
    let stream = InspectWriter::new(stream, move |_| reporter.notify_one());
    let mut exchange = pin!(exchange(Box::new(stream)));
    loop {
        tokio::select! {
            biased;
            result = &mut exchange => return Some(result),
            () = progress.notified() => {}
            () = tokio::time::sleep(limit) => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn upload_may_outlast_the_limit_while_the_stream_accepts_data() {
        const LIMIT: Duration = Duration::from_millis(20);
        for (capacity, expected) in [(10, Some(())), (5, None)] {
            let (stream, _peer) = tokio::io::duplex(capacity);
            let upload = |mut stream: Box<dyn Stream>| async move {
                for _ in 0..10 {
                    stream.write_all(b"x").await.expect("an open stream");
                    tokio::time::sleep(LIMIT / 2).await;
                }
            };
            assert_eq!(unless_stalled(Box::new(stream), LIMIT, upload).await, expected);
        }
    }
}
