//! Worker threads for the busy connections of a listener: those of HTTP/2 clients, or the streams between members.
//!
//! An HTTP/2 connection does many short pieces of work. On the shared work-stealing runtime, each piece would also wake
//! idle threads, which mostly find nothing to steal. Those wakeups can cost more than the work itself. So each
//! connection is pinned to one thread, and long-running work is offloaded.

use std::io;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::thread;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::listener::{self, Connection};
use super::protocol_detection::is_http2;

/// The worker threads; they exit when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct ConnectionWorkers {
    workers: Arc<[Worker]>,
    /// Whether a connection that starts with these bytes is served by a worker.
    pub(super) selects: fn(&[u8]) -> bool,
    /// The runtime for long-running requests.
    pub(super) calls: Handle,
}

struct Worker {
    runtime: Handle,
    /// Cloned for each connection, so the reference count tells how many connections the worker serves.
    connections: Arc<()>,
    /// A thread that was started for this worker ends when this is dropped.
    _shutdown: Option<oneshot::Sender<()>>,
}

/// The assignment of a connection to a worker thread.
pub(super) struct WorkerSlot {
    runtime: Handle,
    connection_count: Arc<()>,
}

impl ConnectionWorkers {
    /// Starts one thread per two cores, leaving the other cores to raft and the apply loop. Long-running requests run
    /// on `calls`.
    pub(crate) fn start(calls: Handle) -> io::Result<ConnectionWorkers> {
        let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let workers = (0..cores.div_ceil(2))
            .map(|_| Worker::start())
            .collect::<io::Result<_>>()?;
        Ok(ConnectionWorkers {
            workers,
            selects: is_http2,
            calls,
        })
    }

    /// Serves the connections whose first bytes satisfy `selects` on an existing runtime.
    pub(crate) fn on_runtime(runtime: Handle, selects: fn(&[u8]) -> bool) -> ConnectionWorkers {
        let worker = Worker {
            runtime,
            connections: Arc::default(),
            _shutdown: None,
        };
        ConnectionWorkers {
            workers: Arc::new([worker]),
            selects,
            calls: Handle::current(),
        }
    }

    /// Assigns the connection to the thread with the fewest connections, and registers it with that thread's I/O
    /// driver.
    ///
    /// # Errors
    /// Fails on an OS error, in which case the connection is unchanged.
    pub(super) fn assign(&self, connection: &mut Connection) -> io::Result<WorkerSlot> {
        let worker = self
            .workers
            .iter()
            .min_by_key(|worker| Arc::strong_count(&worker.connections))
            .expect("there is at least one worker");
        let slot = WorkerSlot {
            runtime: worker.runtime.clone(),
            connection_count: worker.connections.clone(),
        };
        listener::reregister(connection, &worker.runtime)?;
        Ok(slot)
    }
}

impl Worker {
    fn start() -> io::Result<Worker> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (end, ended) = oneshot::channel::<()>();
        let thread = thread::Builder::new().name("connections".to_owned());
        thread.spawn(move || runtime.block_on(ended))?;
        Ok(Worker {
            runtime: handle,
            connections: Arc::default(),
            _shutdown: Some(end),
        })
    }
}

impl WorkerSlot {
    /// Serves the connection on its worker thread until the connection ends or this future is dropped.
    pub(super) async fn run(self, served: impl Future<Output = ()> + Send + 'static) {
        let connection_count = self.connection_count;
        let task = self.runtime.spawn(async move {
            served.await;
            drop(connection_count);
        });
        // A join error is ignored. As in any task, a panic ends the connection, and the panic has already been logged.
        let _ = AbortOnDropHandle::new(task).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio_util::either::Either;

    use super::*;

    #[tokio::test]
    async fn connection_runs_on_worker_thread_until_canceled() {
        let workers = ConnectionWorkers::start(Handle::current()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (client, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (mut client, mut connection) = (client.unwrap(), Either::Left(accepted.unwrap().0));
        let slot = workers.assign(&mut connection).unwrap();
        let served = tokio::spawn(slot.run(async move {
            assert_eq!(thread::current().name(), Some("connections"));
            while let Ok(byte) = connection.read_u8().await {
                connection.write_u8(byte + 1).await.unwrap();
            }
        }));
        for byte in 0..100 {
            client.write_u8(byte).await.unwrap();
            assert_eq!(client.read_u8().await.unwrap(), byte + 1);
        }
        served.abort();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    }
}
