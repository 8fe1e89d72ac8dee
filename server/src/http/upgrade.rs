//! Ties the task of a WebSocket or of a raft stream to its connection, so that it keeps the connection's slot and ends with it.

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::select;
use tokio_util::task::AbortOnDropHandle;

/// After a stop, the task has this long to send what it has queued.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// An extension of each HTTP/1 request.
#[derive(Clone, Default)]
pub(crate) struct UpgradeTask(Arc<Mutex<Option<AbortOnDropHandle<()>>>>);

impl UpgradeTask {
    pub(crate) fn spawn(&self, serve: impl Future<Output = ()> + Send + 'static) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(AbortOnDropHandle::new(tokio::spawn(serve)));
    }

    /// Waits for the task, if the connection was upgraded. The task is aborted soon after `stop` has completed.
    pub(super) async fn join(&self, stop: impl Future<Output = ()>) {
        let task = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(task) = task {
            let drained = async {
                stop.await;
                tokio::time::sleep(DRAIN_TIMEOUT).await;
            };
            // A panic has been logged.
            select(task, pin!(drained)).await;
        }
    }
}
