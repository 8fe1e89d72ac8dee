//! Tells a request that hangs from one that is only slow.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use dialer::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

/// Runs `exchange` on `stream`. Returns `None` once the stream has accepted no data for the duration `limit`.
pub(super) async fn unless_stalled<F: Future>(
    stream: Box<dyn Stream>,
    limit: Duration,
    exchange: impl FnOnce(Box<dyn Stream>) -> F,
) -> Option<F::Output> {
    let progress = Arc::new(Notify::new());
    let mut exchange = pin!(exchange(Box::new(WatchedStream {
        stream,
        progress: progress.clone(),
    })));
    loop {
        tokio::select! {
            biased;
            result = &mut exchange => return Some(result),
            () = progress.notified() => {}
            () = tokio::time::sleep(limit) => return None,
        }
    }
}

/// A stream that reports each write.
struct WatchedStream {
    stream: Box<dyn Stream>,
    progress: Arc<Notify>,
}

impl AsyncRead for WatchedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, data));
        self.progress.notify_one();
        Poll::Ready(written)
    }

    /// Without vectored writes, hyper would copy the whole body.
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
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
