//! The members of a new cluster find each other through an existing etcd, the discovery service. The operator writes
//! the cluster's size there under a token; each member registers under the same token and waits for the others. The
//! first members to register form the cluster. Keys and values are the same as etcd's, so that its members can take
//! part:
//!
//! ```text
//! /_etcd/registry/TOKEN/_config/size    3
//! /_etcd/registry/TOKEN/members/ID      NAME=URL[,NAME=URL...]
//! ```

use std::time::Duration;

use super::first_members;
use crate::config::{Config, InitialMember};
use crate::startup::start_error::StartError;

/// Base of the exponential backoff: the first pause is twice this value, and each later pause is twice the previous
/// pause.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of doublings; etcd's value.
const PAUSE_DOUBLES_MAX: u32 = 8;

/// The discovery service.
pub(crate) trait DiscoveryService {
    /// The value of a key, if it exists.
    fn get(&self, key: &str) -> Result<Option<String>, String>;
    /// Writes a key.
    fn put(&self, key: &str, value: &str) -> Result<(), String>;
    /// All keys with this prefix.
    fn list(&self, prefix: &str) -> Result<KeyListing, String>;
    /// Waits until a key with this prefix is written after `revision`.
    fn wait(&self, prefix: &str, revision: i64) -> Result<(), String>;
    /// Waits before the next attempt.
    fn pause(&self, duration: Duration);
}

/// Keys at one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct KeyListing {
    pub revision: i64,
    pub entries: Vec<ListedKey>,
}

/// A key with its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ListedKey {
    /// The create revision, which gives the order of registration.
    pub create_revision: i64,
    pub key: String,
    pub value: String,
}

/// Registers the member of `config` and waits until the cluster is complete.
pub(super) fn members(
    config: &Config,
    token: &str,
    service: &dyn DiscoveryService,
) -> Result<Vec<InitialMember>, StartError> {
    let own = InitialMember {
        name: config.name.clone(),
        peer_urls: config.initial_advertise_peer_urls.clone(),
    };
    let own = first_members(&[own], token).remove(0);
    let session = DiscoverySession {
        service,
        size_key: format!("/_etcd/registry/{token}/_config/size"),
        members_prefix: format!("/_etcd/registry/{token}/members"),
        own_key: format!("/_etcd/registry/{token}/members/{}", own.id),
    };
    let mut pairs: Vec<String> = own.peer_urls.iter().map(|url| format!("{}={url}", own.name)).collect();
    pairs.sort();

    session.read_registrations()?;
    session.retry("register this member", || {
        service.put(&session.own_key, &pairs.join(","))
    });
    tracing::info!(key = session.own_key, "registered this member for discovery");
    loop {
        let Registrations { size, listed } = session.read_registrations()?;
        if listed.entries.len() >= size {
            return parse_members(&listed.entries[..size]);
        }
        tracing::info!(
            size,
            found = listed.entries.len(),
            "waiting for peers from discovery service"
        );
        if let Err(error) = service.wait(&session.members_prefix, listed.revision) {
            tracing::warn!(error, "lost the connection to the discovery service; retrying");
            service.pause(PAUSE);
        }
    }
}

struct DiscoverySession<'r> {
    service: &'r dyn DiscoveryService,
    size_key: String,
    members_prefix: String,
    own_key: String,
}

/// The current state of the registry.
struct Registrations {
    size: usize,
    /// The registered members, in order of registration.
    listed: KeyListing,
}

impl DiscoverySession<'_> {
    /// Reads the registrations. Fails if the size key is missing or invalid, or the cluster is full.
    fn read_registrations(&self) -> Result<Registrations, StartError> {
        let size = self
            .retry("read the cluster's size", || self.service.get(&self.size_key))
            .ok_or_else(|| {
                StartError::Cluster(format!(
                    "discovery: size key not found: the discovery service has no {}; write the number \
                 of members to it before they start",
                    self.size_key
                ))
            })?;
        let number: usize = size.trim().parse().ok().filter(|number| *number > 0).ok_or_else(|| {
            let key = &self.size_key;
            StartError::Cluster(format!(
                "discovery: size key is bad: {key} is {size:?}, not a number of members"
            ))
        })?;
        let mut listed = self.retry("read the members", || self.service.list(&self.members_prefix));
        listed.entries.retain(|entry| {
            let is_member = entry.value.contains('=');
            if !is_member {
                let (key, value) = (&entry.key, &entry.value);
                tracing::warn!(key, value, "invalid peer info returned from discovery service");
            }
            is_member
        });
        listed.entries.sort_by_key(|entry| entry.create_revision);
        let mut first = listed.entries.iter().take(number);
        if listed.entries.len() >= number && !first.any(|entry| entry.key == self.own_key) {
            return Err(StartError::Cluster(format!(
                "discovery: cluster is full: {number} other members have registered under {}; use a new \
                 token for a new cluster, or add this member to the running one",
                self.members_prefix
            )));
        }
        Ok(Registrations { size: number, listed })
    }

    /// Retries until the request succeeds, as etcd does: members and the discovery service may start at the same time.
    fn retry<T>(&self, step: &str, request: impl Fn() -> Result<T, String>) -> T {
        let mut tries = 0;
        loop {
            match request() {
                Ok(response) => return response,
                Err(error) => {
                    tries = PAUSE_DOUBLES_MAX.min(tries + 1);
                    let pause = PAUSE * (1 << tries);
                    tracing::warn!(
                        reason = step,
                        error,
                        backoff = ?pause,
                        "retry connecting to discovery service"
                    );
                    self.service.pause(pause);
                }
            }
        }
    }
}

fn parse_members(entries: &[ListedKey]) -> Result<Vec<InitialMember>, StartError> {
    let members: Vec<&str> = entries.iter().map(|entry| entry.value.trim()).collect();
    let members = members.join(",");
    tracing::info!(cluster = members, "discovery got cluster successfully");
    InitialMember::parse_list(&members).map_err(|reason| {
        StartError::Cluster(format!(
            "discovery: the registered members do not form a valid cluster: {reason}"
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::startup::bootstrap::tests::config;

    const PREFIX: &str = "/_etcd/registry/t/members";

    /// An in-memory discovery service. Each call to `wait` registers one of the other members.
    #[derive(Default)]
    struct FakeDiscovery {
        entries: RefCell<Vec<ListedKey>>,
        others: RefCell<Vec<&'static str>>,
        failures: RefCell<usize>,
        pauses: RefCell<Vec<u64>>,
    }

    impl FakeDiscovery {
        fn new(size: &str, others: &[&'static str]) -> FakeDiscovery {
            let fake = FakeDiscovery::default();
            if !size.is_empty() {
                fake.put("/_etcd/registry/t/_config/size", size).unwrap();
            }
            fake.others.borrow_mut().extend(others);
            fake
        }

        fn fail(&self) -> Result<(), String> {
            let mut failures = self.failures.borrow_mut();
            if *failures == 0 {
                return Ok(());
            }
            *failures -= 1;
            Err("no response".to_owned())
        }

        fn register_other(&self) {
            let mut others = self.others.borrow_mut();
            assert!(!others.is_empty(), "no other member is left");
            let member = others.remove(0);
            self.put(&format!("{PREFIX}/{}", others.len()), member).unwrap();
        }
    }

    impl DiscoveryService for FakeDiscovery {
        fn get(&self, key: &str) -> Result<Option<String>, String> {
            self.fail()?;
            let entries = self.entries.borrow();
            let found = entries.iter().find(|entry| entry.key == key);
            Ok(found.map(|entry| entry.value.clone()))
        }

        fn put(&self, key: &str, value: &str) -> Result<(), String> {
            let mut entries = self.entries.borrow_mut();
            let create_revision = entries.len() as i64 + 1;
            match entries.iter_mut().find(|entry| entry.key == key) {
                Some(entry) => entry.value = value.to_owned(),
                None => entries.push(ListedKey {
                    create_revision,
                    key: key.to_owned(),
                    value: value.to_owned(),
                }),
            }
            Ok(())
        }

        fn list(&self, prefix: &str) -> Result<KeyListing, String> {
            let mut entries = self.entries.borrow().clone();
            entries.retain(|entry| entry.key.starts_with(prefix));
            // The real registry sorts by key.
            entries.reverse();
            Ok(KeyListing {
                revision: self.entries.borrow().len() as i64,
                entries,
            })
        }

        fn wait(&self, _: &str, _: i64) -> Result<(), String> {
            self.fail()?;
            self.register_other();
            Ok(())
        }

        fn pause(&self, duration: Duration) {
            self.pauses.borrow_mut().push(duration.as_secs());
        }
    }

    fn discover(fake: &FakeDiscovery) -> Result<Vec<String>, String> {
        let own = config(&[
            "--name=own",
            "--initial-advertise-peer-urls=http://10.0.0.1:2,http://10.0.0.1:1",
        ]);
        let members = members(&own, "t", fake).map_err(|error| error.to_string())?;
        Ok(members.into_iter().map(|member| member.name).collect())
    }

    #[test]
    fn first_registered_members_form_the_cluster() {
        let fake = FakeDiscovery::new("3", &["a=http://h:1", "no member", "b=http://h:2", "c=http://h:3"]);
        fake.register_other();
        assert_eq!(discover(&fake).unwrap(), ["a", "own", "b"]);
        let entries = fake.list(PREFIX).unwrap().entries;
        let own = entries.iter().find(|entry| entry.value.contains("own"));
        assert_eq!(own.unwrap().value, "own=http://10.0.0.1:1,own=http://10.0.0.1:2");

        // A member that registers twice is counted once, and a member that registers too late is rejected.
        assert_eq!(discover(&fake).unwrap(), ["a", "own", "b"]);
        let fake = FakeDiscovery::new("1", &["a=http://h:1"]);
        fake.register_other();
        assert!(discover(&fake).unwrap_err().contains("cluster is full"));
        assert_eq!(fake.list(PREFIX).unwrap().entries.len(), 1);
    }

    #[test]
    fn discovery_needs_a_valid_cluster_size_and_retries_failed_calls_with_backoff() {
        let reason = |size: &str| discover(&FakeDiscovery::new(size, &[])).unwrap_err();
        assert!(reason("").contains("size key not found"));
        assert!(reason("0").contains("size key is bad"));
        assert!(reason("many").contains("size key is bad"));

        let fake = FakeDiscovery::new("1", &[]);
        *fake.failures.borrow_mut() = 10;
        assert_eq!(discover(&fake).unwrap(), ["own"]);
        let pauses = fake.pauses.borrow();
        assert_eq!(*pauses, [2, 4, 8, 16, 32, 64, 128, 256, 256, 256]);
    }

    #[test]
    fn duplicate_peer_urls_are_rejected() {
        let fake = FakeDiscovery::new("2", &["a=http://10.0.0.1:1"]);
        assert!(discover(&fake).unwrap_err().contains("duplicate url"));
    }
}
