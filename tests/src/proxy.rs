//! A bad network between members, simulated by a proxy that carries all their traffic.
//!
//! The kernel's own tools (netem, nft) are missing on many hosts. What a member notices of a bad network through TCP
//! can be simulated without them: latency with jitter, limited bandwidth, stalls (which look like a lost segment), a
//! cut in one direction, and reset connections.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fastrand::Rng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use crate::network::Network;
use crate::random::{self, Choices};

/// The largest chunk that is read at once.
const CHUNK_BYTES: usize = 16 << 10;
/// Chunks in flight on one connection; at this limit the sender blocks.
const CHUNKS_MAX: usize = 64;
const MICROS: u64 = 1_000_000;

/// The quality of one direction between two hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkQuality {
    /// The latency.
    pub delay: Duration,
    /// The maximum additional random latency; the order of bytes is kept.
    pub jitter: Duration,
    /// The bandwidth of each connection in bytes per second; 0 is unlimited.
    pub bytes_per_second: u64,
    /// One in this many chunks stalls the connection; 0 disables stalls.
    pub stall_odds: u64,
    /// The longest stall.
    pub stall_max: Duration,
    /// One in this many chunks resets the connection; 0 disables resets.
    pub reset_odds: u64,
    /// No bytes arrive while this is set.
    pub is_cut: bool,
}

/// The proxy that carries all traffic between the hosts. Its tasks end when the runtime shuts down.
#[derive(Debug)]
pub struct Proxy {
    address: String,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    seed: u64,
    connections: AtomicU64,
    /// The quality of each link, keyed by the addresses of the sending and the receiving host.
    links: HashMap<(String, String), watch::Sender<LinkQuality>>,
}

impl Proxy {
    /// Creates a proxy between the hosts of a network, which this thread must have entered.
    pub fn new(network: &Network, seed: u64) -> Proxy {
        let hosts: Vec<String> = network.addresses().collect();
        let links = hosts
            .iter()
            .flat_map(|from| hosts.iter().map(move |to| (from.clone(), to.clone())))
            .map(|direction| (direction, watch::Sender::default()))
            .collect();
        Proxy {
            address: network.switch_address(),
            shared: Arc::new(Shared {
                seed,
                connections: AtomicU64::new(0),
                links,
            }),
        }
    }

    /// Returns a `host:port` that forwards to `endpoint` on the host with the address `to`.
    ///
    /// # Panics
    /// If there is no free port, or outside of a runtime.
    pub fn forward_to(&self, to: &str, endpoint: &str) -> String {
        let listener = std::net::TcpListener::bind((&self.address[..], 0)).expect("a free port");
        let here = listener.local_addr().expect("a bound socket's address");
        listener.set_nonblocking(true).expect("a plain option");
        let listener = TcpListener::from_std(listener).expect("within a runtime");
        tokio::spawn(self.shared.clone().accept(listener, to.to_owned(), endpoint.to_owned()));
        here.to_string()
    }

    /// Sets the quality of one direction between two hosts. A cut link stays cut.
    ///
    /// # Panics
    /// If there is no such host.
    pub fn set(&self, from: &str, to: &str, quality: LinkQuality) {
        let link = &self.shared.links[&(from.to_owned(), to.to_owned())];
        link.send_modify(|now| {
            *now = LinkQuality {
                is_cut: now.is_cut,
                ..quality
            };
        });
    }

    /// Sets the quality of all directions from and to a host.
    pub fn set_for_host(&self, host: &str, quality: LinkQuality) {
        for (from, to) in self.shared.links.keys() {
            if from == host || to == host {
                self.set(from, to, quality);
            }
        }
    }

    /// Sets the quality of all directions.
    pub fn set_all(&self, quality: LinkQuality) {
        for (from, to) in self.shared.links.keys() {
            self.set(from, to, quality);
        }
    }

    /// Cuts the direction from one host to the other. Bytes sent during the cut arrive later, as with TCP.
    ///
    /// # Panics
    /// If there is no such host.
    pub fn cut(&self, from: &str, to: &str) {
        let link = &self.shared.links[&(from.to_owned(), to.to_owned())];
        link.send_modify(|now| now.is_cut = true);
    }

    /// Removes all cuts.
    pub fn heal(&self) {
        for link in self.shared.links.values() {
            link.send_modify(|now| now.is_cut = false);
        }
    }
}

impl Shared {
    async fn accept(self: Arc<Self>, listener: TcpListener, to: String, endpoint: String) {
        // `accept` fails while there is no free file descriptor, and may succeed later.
        loop {
            if let Ok((stream, from)) = listener.accept().await {
                let forwarded = self.clone().forward(stream, from, to.clone(), endpoint.clone());
                tokio::spawn(forwarded);
            }
        }
    }

    /// Forwards one connection until it ends.
    async fn forward(self: Arc<Self>, near: TcpStream, from: SocketAddr, to: String, endpoint: String) {
        let from = from.ip().to_string();
        let number = self.connections.fetch_add(1, Ordering::Relaxed);
        let direction = |from: &String, to: &String, side: u64| Direction {
            quality: self.links[&(from.clone(), to.clone())].subscribe(),
            rng: random::generator(self.seed ^ (number << 1 | side) << 32),
            due: Instant::now(),
        };
        let (mut there, mut back) = (direction(&from, &to, 0), direction(&to, &from, 1));
        // A connection is established only when both directions are open.
        until_open(&mut there.quality).await;
        until_open(&mut back.quality).await;
        let Ok(mut far) = TcpStream::connect(endpoint).await else {
            return;
        };
        let mut near = near;
        let _ = (near.set_nodelay(true), far.set_nodelay(true));
        let (near_read, near_write) = near.split();
        let (far_read, far_write) = far.split();
        let forwarded = tokio::try_join!(pump(near_read, far_write, there), pump(far_read, near_write, back));
        if forwarded.is_err() {
            // Resets both sides at once; data in flight is lost.
            let _ = (near.set_zero_linger(), far.set_zero_linger());
        }
    }
}

/// One direction of one connection.
struct Direction {
    quality: watch::Receiver<LinkQuality>,
    rng: Rng,
    /// When the previous chunk is due.
    due: Instant,
}

impl Direction {
    /// Returns the time at which a chunk is to be delivered, or `None` if the chunk triggers a connection reset.
    fn delivery_time(&mut self, bytes: usize) -> Option<Instant> {
        let quality = *self.quality.borrow();
        let mut hits = |odds: u64| odds > 0 && self.rng.one_in(odds);
        if hits(quality.reset_odds) {
            return None;
        }
        let stalls = hits(quality.stall_odds);
        let mut latency = quality.delay + self.up_to(quality.jitter);
        if stalls {
            latency += self.up_to(quality.stall_max);
        }
        let transmission = (bytes as u64 * MICROS).checked_div(quality.bytes_per_second);
        let transmission = Duration::from_micros(transmission.unwrap_or(0));
        self.due = self.due.max(Instant::now() + latency) + transmission;
        Some(self.due)
    }

    fn up_to(&mut self, longest: Duration) -> Duration {
        Duration::from_micros(self.rng.u64(..=longest.as_micros() as u64))
    }
}

async fn until_open(quality: &mut watch::Receiver<LinkQuality>) {
    let open = quality.wait_for(|quality| !quality.is_cut).await;
    open.expect("the sender lives as long as the tasks");
}

/// Forwards bytes until the end of the stream or an error, which also ends the other direction.
async fn pump(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, mut direction: Direction) -> io::Result<()> {
    let mut quality = direction.quality.clone();
    let (sender, mut in_flight) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    let receive = async move {
        loop {
            let mut chunk = vec![0; CHUNK_BYTES];
            let read = from.read(&mut chunk).await?;
            chunk.truncate(read);
            let due = direction.delivery_time(read).ok_or(io::ErrorKind::ConnectionReset)?;
            if read == 0 || sender.send((due, chunk)).await.is_err() {
                return Ok(());
            }
        }
    };
    let deliver = async {
        while let Some((due, chunk)) = in_flight.recv().await {
            sleep_until(due).await;
            until_open(&mut quality).await;
            to.write_all(&chunk).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(receive, deliver).map(drop)
}
