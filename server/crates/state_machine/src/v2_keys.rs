//! The names of the keys that clients of etcd's v2 API have stored. Holdfast does not keep such keys, so it must know when
//! it would drop some.
//!
//! They are only in the raft snapshot and in the log, and never in the database. Where the outcome of a request is
//! uncertain, its key counts as present.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::Request;
use serde_json::Value;

use crate::Command;

/// The store's directories for keys and for users. `/0` has the members.
const CLIENT_DIRECTORIES: [&str; 2] = ["/1/", "/2/users/"];
const NAMES_SHOWN: usize = 3;
const NEVER: i64 = i64::MAX;

/// Each key's path in the store, with the latest time at which it may expire.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct V2Keys(BTreeMap<String, i64>);

impl V2Keys {
    /// The keys in the data of a raft snapshot.
    pub fn of_snapshot(tree: &[u8]) -> V2Keys {
        let mut keys = V2Keys::default();
        match serde_json::from_slice::<Value>(tree) {
            Ok(tree) => keys.add_leaves(&tree["Root"]),
            // Only the directories of clients can be too deep for the parser.
            Err(_) if tree.starts_with(br#"{"Root""#) => keys.0.extend([("/1/".to_owned(), NEVER)]),
            Err(_) => {}
        }
        keys
    }

    fn add_leaves(&mut self, node: &Value) {
        if let Some(children) = node["Children"].as_object() {
            children.values().for_each(|child| self.add_leaves(child));
        } else if let Some(path) = node["Path"].as_str().filter(|path| is_of_client(path)) {
            self.0.insert(path.to_owned(), NEVER);
        }
    }

    /// Applies the data of a normal entry, and returns whether it may have written a key.
    pub fn apply(&mut self, data: &Bytes) -> bool {
        if !Command::is_v2_request(data) {
            return false;
        }
        let request = Request::decode(data.clone()).unwrap_or_default();
        let path = request.path();
        let is_conditional = !request.prev_value().is_empty() || request.prev_index() != 0;

        match request.method() {
            "PUT" | "POST" if is_of_client(&format!("{path}/")) && !request.dir() => {
                // A POST creates a key in the directory, with a number that only etcd knows.
                let key = if request.method() == "POST" {
                    format!("{path}/")
                } else {
                    path.to_owned()
                };
                let expiry = if request.expiration() == 0 {
                    NEVER
                } else {
                    request.expiration()
                };
                let latest = self.0.entry(key).or_default();
                *latest = expiry.max(*latest);
                return true;
            }
            "DELETE" if !is_conditional && is_of_client(path) => {
                self.0.remove(path);
                if request.recursive() {
                    let directory = format!("{path}/");
                    self.0.retain(|key, _| !key.starts_with(&directory));
                }
            }
            "SYNC" => self.0.retain(|_, expiry| *expiry > request.time()),
            _ => {}
        }
        false
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// An object with the path and the expiry of each key.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(&self.0).expect("strings and numbers serialize")
    }

    /// # Errors
    /// If the bytes are not from [`V2Keys::to_json`].
    pub fn from_json(bytes: &[u8]) -> Result<V2Keys, serde_json::Error> {
        serde_json::from_slice(bytes).map(V2Keys)
    }

    /// The first few names as clients know them; `None` without keys.
    pub fn names(&self) -> Option<String> {
        let name = |path: &String| format!("{:?}", path.strip_prefix("/1").unwrap_or(path));
        let first = self.0.keys().take(NAMES_SHOWN).map(name).collect::<Vec<_>>().join(", ");
        match self.0.len() {
            0 => None,
            1..=NAMES_SHOWN => Some(first),
            count => Some(format!("{first} and {} more", count - NAMES_SHOWN)),
        }
    }
}

fn is_of_client(path: &str) -> bool {
    CLIENT_DIRECTORIES.iter().any(|directory| path.starts_with(directory))
}
