//! DNS lookups that the whole process shares.
//!
//! The system's resolver takes five seconds for each lookup while the first nameserver is down, which is longer than
//! an attempt to connect lasts. So each name has at most one lookup in progress, which outlives its callers, and the
//! previous addresses are used while it is slow (as in RFC 8767).

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// A result is used without a new lookup for this long. It is short, because the resolver does not reveal the TTL.
const FRESH_FOR: Duration = Duration::from_secs(1);
/// Once a lookup has taken this long, callers get the previous addresses.
const SLOW_LOOKUP: Duration = Duration::from_millis(250);
/// A name is forgotten this long after its last lookup.
const KEPT_FOR: Duration = Duration::from_secs(300);

static NAMES: Mutex<BTreeMap<String, watch::Sender<Name>>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Name {
    /// The result of the last lookup, and when that ended.
    last: Option<(Result<Vec<SocketAddr>, String>, Instant)>,
    /// When the lookup in progress started.
    pending_since: Option<Instant>,
}

impl Name {
    fn is_idle_for(&self, duration: Duration) -> bool {
        self.pending_since.is_none() && self.last.as_ref().is_none_or(|(_, at)| at.elapsed() >= duration)
    }
}

/// The addresses of `host`, which is a name or an IP address. Cancelling the call does not cancel the lookup.
pub async fn lookup(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let mut addresses = shared_lookup(host, |host| Ok((host, 0).to_socket_addrs()?.collect())).await?;
    addresses.iter_mut().for_each(|address| address.set_port(port));
    Ok(addresses)
}

async fn shared_lookup(
    host: &str,
    resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let mut name = refresh(host, resolve)?;
    let wait = match &*name.borrow() {
        Name {
            last: Some((Ok(_), _)),
            pending_since: Some(since),
        } => SLOW_LOOKUP.saturating_sub(since.elapsed()),
        _ => Duration::MAX,
    };
    // After a timeout, the previous result is still there.
    drop(tokio::time::timeout(wait, name.wait_for(|name| name.pending_since.is_none())).await);
    let (result, _) = name.borrow().last.clone().expect("a lookup has ended");
    result.map_err(io::Error::other)
}

/// Starts a lookup, unless one is in progress or has just ended.
fn refresh(
    host: &str,
    resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<watch::Receiver<Name>> {
    // Each change of the map is a single step, so a poisoned lock can be used.
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    names.retain(|_, name| !name.borrow().is_idle_for(KEPT_FOR));
    let name = names.entry(host.to_owned()).or_default();
    if name.borrow().is_idle_for(FRESH_FOR) {
        name.send_modify(|name| name.pending_since = Some(Instant::now()));
        let (host, result) = (host.to_owned(), name.clone());
        let run = move || {
            let found = resolve(&host).map_err(|error| error.to_string());
            result.send_replace(Name {
                last: Some((found, Instant::now())),
                pending_since: None,
            });
        };
        // The thread is detached, because a runtime would wait for it at its shutdown.
        if let Err(error) = std::thread::Builder::new().name("lookup".to_owned()).spawn(run) {
            name.send_modify(|name| name.pending_since = None);
            return Err(error);
        }
    }
    Ok(name.subscribe())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt;

    use super::*;

    fn addresses(last: u8) -> Vec<SocketAddr> {
        vec![([127, 0, 0, last], 0).into()]
    }

    #[tokio::test]
    async fn lookup_outlives_its_caller_and_is_shared() {
        let (respond, response) = mpsc::channel();
        let cancelled = shared_lookup("shared.test", move |_| response.recv().unwrap());
        assert!(cancelled.now_or_never().is_none());
        let mut second = Box::pin(shared_lookup("shared.test", |_| Ok(addresses(2))));
        assert!((&mut second).now_or_never().is_none());
        respond.send(Ok(addresses(1))).unwrap();
        assert_eq!(second.await.unwrap(), addresses(1));
    }

    #[tokio::test]
    async fn previous_addresses_are_used_only_until_a_slow_lookup_ends() {
        shared_lookup("moved.test", |_| Ok(addresses(1))).await.unwrap();
        tokio::time::sleep(FRESH_FOR).await;
        let (respond, response) = mpsc::channel();
        let stale = shared_lookup("moved.test", move |_| response.recv().unwrap());
        assert_eq!(stale.await.unwrap(), addresses(1));
        let mut name = NAMES.lock().unwrap()["moved.test"].subscribe();
        respond.send(Ok(addresses(2))).unwrap();
        name.changed().await.unwrap();
        let current = shared_lookup("moved.test", |_| Ok(addresses(2)));
        assert_eq!(current.await.unwrap(), addresses(2));
    }
}
