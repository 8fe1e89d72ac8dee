//! Worker threads for HTTP/2 client connections.
//!
//! Such a connection does many short pieces of work. On the shared work-stealing runtime, each of them would also wake
//! idle threads, which mostly find nothing to steal: that can cost more than the work itself. So a connection is pinned
//! to one thread, and long-running work is offloaded.

use std::io;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::thread;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::listener::{self, Connection};

/// The worker threads; they exit when the last clone is dropped.
#[derive(Clone)]
pub struct Lanes {
    lanes: Arc<[Lane]>,
    /// The runtime for long-running requests.
    pub(super) calls: Handle,
}

struct Lane {
    runtime: Handle,
    /// Cloned for each connection, so the reference count is the load.
    connections: Arc<()>,
    /// The thread ends when this is dropped.
    _end: oneshot::Sender<()>,
}

/// The assignment of a connection to a worker thread.
pub(super) struct Place {
    runtime: Handle,
    counted: Arc<()>,
}

impl Lanes {
    /// Starts a thread for every second core: consensus and applying need the others. Long-running requests run on
    /// `calls`.
    pub fn start(calls: Handle) -> io::Result<Lanes> {
        let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let lanes = (0..cores.div_ceil(2)).map(|_| Lane::start());
        let lanes = lanes.collect::<io::Result<_>>()?;
        Ok(Lanes { lanes, calls })
    }

    /// Assigns the connection to the thread with the fewest connections, and registers it with that thread's I/O
    /// driver.
    ///
    /// # Errors
    /// On an OS error, the connection is unchanged.
    pub(super) fn take(&self, connection: &mut Connection) -> io::Result<Place> {
        let lanes = self.lanes.iter();
        let lane = lanes.min_by_key(|lane| Arc::strong_count(&lane.connections));
        let lane = lane.expect("there is at least one");
        let place = Place {
            runtime: lane.runtime.clone(),
            counted: lane.connections.clone(),
        };
        let _entered = lane.runtime.enter();
        listener::register_again(connection)?;
        Ok(place)
    }
}

impl Lane {
    fn start() -> io::Result<Lane> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (end, ended) = oneshot::channel::<()>();
        let thread = thread::Builder::new().name("connections".to_owned());
        thread.spawn(move || runtime.block_on(ended))?;
        Ok(Lane {
            runtime: handle,
            connections: Arc::default(),
            _end: end,
        })
    }
}

impl Place {
    /// Serves the connection on its worker until it ends or this future is dropped.
    pub(super) async fn run(self, served: impl Future<Output = ()> + Send + 'static) {
        let counted = self.counted;
        let task = self.runtime.spawn(async move {
            served.await;
            drop(counted);
        });
        // As in every task, a panic ends the connection and has already been logged.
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
    async fn a_connection_is_served_on_its_thread_until_the_caller_gives_up() {
        let lanes = Lanes::start(Handle::current()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (client, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (mut client, mut connection) = (client.unwrap(), Either::Left(accepted.unwrap().0));
        let place = lanes.take(&mut connection).unwrap();
        let served = tokio::spawn(place.run(async move {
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
