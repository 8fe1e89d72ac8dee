//! Ties the task of a WebSocket to its connection, so that it keeps the connection's slot and ends with it.

use std::sync::{Arc, Mutex, PoisonError};

use tokio_util::task::AbortOnDropHandle;

/// An extension of each HTTP/1 request.
#[derive(Clone, Default)]
pub(super) struct UpgradeTask(Arc<Mutex<Option<AbortOnDropHandle<()>>>>);

impl UpgradeTask {
    pub(super) fn spawn(&self, serve: impl Future<Output = ()> + Send + 'static) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(AbortOnDropHandle::new(tokio::spawn(serve)));
    }

    /// Waits for the task, if the connection was upgraded.
    pub(super) async fn join(&self) {
        let task = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(task) = task {
            // A panic has been logged.
            let _ = task.await;
        }
    }
}
