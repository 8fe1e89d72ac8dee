//! The members of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
pub use etcd_types::MemberId;
use serde::{Deserialize, Serialize};
use serde_json::json;
use storage::{Batch, Committed};

use crate::schema;
use crate::{Command, Downgrade, Request, RequestError, StateMachineError};

/// A member. Its JSON form is used in bucket `members` and in configuration changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The ID.
    #[serde(with = "etcd_types::as_number")]
    pub id: MemberId,
    /// The member's peer URLs. A configuration change that promotes the member omits them.
    #[serde(rename = "peerURLs", deserialize_with = "null_is_empty", default)]
    pub peer_urls: Vec<String>,
    /// Whether the member is a learner. A learner has no vote and does not count towards the quorum.
    #[serde(rename = "isLearner", default, skip_serializing_if = "std::ops::Not::not")]
    pub learner: bool,
    /// The name; empty until the member has started and published it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The client URLs; empty until the member has started and published them.
    #[serde(
        rename = "clientURLs",
        default,
        deserialize_with = "null_is_empty",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub client_urls: Vec<String>,
}

fn null_is_empty<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(input)?.unwrap_or_default())
}

/// A committed configuration change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a voter or a learner.
    Add(Member),
    /// Promotes a learner to a voter.
    Promote(MemberId),
    /// Changes the peer URLs of a member.
    Update(Member),
    /// Removes a member. Its ID is never reused.
    Remove(MemberId),
}

/// The membership at the beginning of the raft log.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogStart<'b> {
    /// The voters.
    pub voters: &'b [MemberId],
    /// The learners.
    pub learners: &'b [MemberId],
    /// The data of the raft snapshot: etcd's v2 store as JSON.
    pub tree: &'b [u8],
}

/// An entry of the log that may change members.
#[derive(Debug)]
pub enum LoggedEntry<'e> {
    /// A configuration change.
    MemberChange(MemberChange),
    /// The data of a normal entry.
    Command(&'e Bytes),
}

/// All members, the IDs of removed members, and the cluster version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    members: BTreeMap<MemberId, Member>,
    removed: BTreeSet<MemberId>,
    version: Option<String>,
    settled_version: Option<String>,
    learners_max: LearnersMax,
}

/// Maximum number of learners in the cluster. It must be equal on all members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LearnersMax(usize);

impl Default for LearnersMax {
    /// etcd's default.
    fn default() -> LearnersMax {
        LearnersMax(1)
    }
}

impl Members {
    /// Sets the maximum number of learners.
    pub(crate) fn set_learners_max(&mut self, learners_max: usize) {
        self.learners_max = LearnersMax(learners_max);
    }

    /// The effective learner limit. etcd 3.5 allows only one learner regardless of the setting, so a cluster that may
    /// have 3.5 members is limited to one learner: those members would reject a second.
    fn learners_max(&self) -> usize {
        let LearnersMax(max) = self.learners_max;
        let is_old = self.version_numbers().is_some_and(|it| it < (3, 6));
        if is_old && max != usize::MAX { max.min(1) } else { max }
    }

    /// A membership with these members and no removed ones.
    pub(crate) fn from_members(members: impl IntoIterator<Item = Member>) -> Members {
        let members = members.into_iter();
        Members {
            members: members.map(|member| (member.id, member)).collect(),
            ..Members::default()
        }
    }

    /// Loads the membership from a committed state.
    pub(crate) fn load(committed: &Committed) -> Result<Members, StateMachineError> {
        let mut loaded = Members::default();
        if let Some(bucket) = committed.bucket(schema::MEMBERS)? {
            for pair in bucket.range(&[])? {
                let (key, value) = pair?;
                let id = parse_id(schema::MEMBERS, &key)?;
                let invalid =
                    |reason: &dyn fmt::Display| StateMachineError::invalid_record(schema::MEMBERS, &key, reason);
                let member: Member = serde_json::from_slice(&value).map_err(|error| invalid(&error))?;
                if member.id != id {
                    return Err(invalid(&format!("its JSON has the ID {}", member.id)));
                }
                loaded.members.insert(id, member);
            }
        }
        if let Some(bucket) = committed.bucket(schema::MEMBERS_REMOVED)? {
            for pair in bucket.range(&[])? {
                let id = parse_id(schema::MEMBERS_REMOVED, &pair?.0)?;
                loaded.removed.insert(id);
            }
        }
        if let Some(bucket) = committed.bucket(schema::CLUSTER)? {
            let version = |key| match bucket.get(key)? {
                Some(text) => std::str::from_utf8(&text)
                    .map(|text| Some(text.to_owned()))
                    .map_err(|error| StateMachineError::invalid_record(schema::CLUSTER, key, &error)),
                None => Ok(None),
            };
            loaded.version = version(schema::CLUSTER_VERSION)?;
            loaded.settled_version = version(schema::SETTLED_VERSION)?;
        }
        Ok(loaded)
    }

    /// All members, sorted by ID.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// The member with this ID.
    pub fn get(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Whether a member with this ID was removed.
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id)
    }

    /// The cluster version, `X.Y.0`; `None` before it is determined.
    pub fn version(&self) -> Option<&str> {
        self.version.as_deref()
    }

    /// Checks `change` against the current members. The result is the same on every member.
    pub fn check(&self, change: &MemberChange) -> Result<(), RequestError> {
        let id = match change {
            MemberChange::Add(member) | MemberChange::Update(member) => member.id,
            MemberChange::Promote(id) | MemberChange::Remove(id) => *id,
        };
        if self.is_removed(id) {
            return Err(RequestError::MemberNotFound);
        }
        match (change, self.get(id)) {
            (MemberChange::Add(_), Some(_)) => Err(RequestError::MemberExists),
            (MemberChange::Add(member), None) => {
                self.check_urls(member)?;
                if member.learner && self.iter().filter(|member| member.learner).count() >= self.learners_max() {
                    Err(RequestError::TooManyLearners)
                } else {
                    Ok(())
                }
            }
            (_, None) => Err(RequestError::MemberNotFound),
            (MemberChange::Promote(_), Some(member)) if !member.learner => Err(RequestError::MemberNotLearner),
            (MemberChange::Update(member), Some(_)) => self.check_urls(member),
            (MemberChange::Remove(_), Some(member)) if !member.learner && self.voter_count() == 1 => {
                Err(RequestError::LastVoter)
            }
            (MemberChange::Promote(_) | MemberChange::Remove(_), Some(_)) => Ok(()),
        }
    }

    /// Rebuilds the membership by replaying `entries`, which follow a snapshot. `self` is the membership in the
    /// database, which may be newer than the entries. `self` supplies the details that the snapshot and the entries
    /// lack.
    pub(crate) fn rebuilt<'e>(
        &self,
        log_start: &LogStart<'_>,
        entries: impl IntoIterator<Item = LoggedEntry<'e>>,
    ) -> Members {
        let mut members = self.at_log_start(log_start);
        members.learners_max = LearnersMax(usize::MAX);
        // The caller stores the rebuilt membership, so the changes collected in this batch are discarded.
        let unused = &mut Batch::new();
        for entry in entries {
            match entry {
                LoggedEntry::MemberChange(change) => {
                    let is_known = |id| self.get(id).is_some() || self.is_removed(id);
                    let is_accepted = match &change {
                        // The learner limit may have been different when the entry was first applied, so accept an
                        // additional learner only if the database shows that it was added.
                        MemberChange::Add(new) if new.learner && members.has_learner() => is_known(new.id),
                        _ => true,
                    };
                    if is_accepted && members.check(&change).is_ok() {
                        members.apply(change, unused);
                    }
                }
                LoggedEntry::Command(data) => {
                    if let Ok(command) = Command::decode(data)
                        && let Request::SetMemberAttributes { id, name, client_urls } = command.request
                    {
                        members.set_attributes(id, name, client_urls, unused);
                    }
                }
            }
        }
        members.learners_max = self.learners_max;
        members
    }

    fn has_learner(&self) -> bool {
        self.iter().any(|member| member.learner)
    }

    /// The members in the raft configuration at the beginning of the log.
    fn at_log_start(&self, log_start: &LogStart<'_>) -> Members {
        let from_snapshot = Members::from_v2_tree(log_start.tree);
        let member_entry = |id: &MemberId, learner| {
            let member = from_snapshot
                .as_ref()
                .and_then(|it| it.get(*id))
                .or_else(|| self.get(*id))
                .cloned()
                .unwrap_or_else(|| Member {
                    id: *id,
                    peer_urls: Vec::new(),
                    learner,
                    name: String::new(),
                    client_urls: Vec::new(),
                });
            (*id, Member { learner, ..member })
        };
        let voters = log_start.voters.iter().map(|id| member_entry(id, false));
        let learners = log_start.learners.iter().map(|id| member_entry(id, true));
        let members: BTreeMap<MemberId, Member> = voters.chain(learners).collect();
        let mut removed = match from_snapshot {
            Some(from_snapshot) => from_snapshot.removed,
            // No member was removed before the first entry.
            None if members.is_empty() => BTreeSet::new(),
            None => self.removed.clone(),
        };
        removed.retain(|id| !members.contains_key(id));
        Members {
            members,
            removed,
            version: self.version.clone(),
            settled_version: self.settled_version.clone(),
            learners_max: self.learners_max,
        }
    }

    /// Adds to `batch` the changes that turn `stored`, the membership in the database, into this membership.
    pub(crate) fn write_diff(&self, stored: &Members, batch: &mut Batch) {
        for member in self.iter().filter(|it| stored.get(it.id) != Some(it)) {
            let json = go_json(member);
            batch.put(schema::MEMBERS, member.id.to_string().into(), json.into());
        }
        for stale in stored.iter().filter(|it| self.get(it.id).is_none()) {
            batch.delete(schema::MEMBERS, stale.id.to_string().into());
        }
        for id in self.removed.difference(&stored.removed) {
            let mark = Bytes::from("removed");
            batch.put(schema::MEMBERS_REMOVED, id.to_string().into(), mark);
        }
        for id in stored.removed.difference(&self.removed) {
            batch.delete(schema::MEMBERS_REMOVED, id.to_string().into());
        }
    }

    fn voter_count(&self) -> usize {
        self.iter().filter(|member| !member.learner).count()
    }

    fn check_urls(&self, new: &Member) -> Result<(), RequestError> {
        let mut taken = self
            .iter()
            .filter(|other| other.id != new.id)
            .flat_map(|other| &other.peer_urls);
        if taken.any(|url| new.peer_urls.contains(url)) {
            Err(RequestError::PeerUrlExists)
        } else {
            Ok(())
        }
    }

    /// Applies a change that has passed [`Members::check`].
    pub(crate) fn apply(&mut self, change: MemberChange, batch: &mut Batch) {
        match change {
            MemberChange::Add(member) => self.store(member, batch),
            MemberChange::Promote(id) => {
                self.update_member(id, batch, |member| member.learner = false);
            }
            MemberChange::Update(new) => {
                self.update_member(new.id, batch, |member| member.peer_urls = new.peer_urls);
            }
            MemberChange::Remove(id) => {
                self.members.remove(&id);
                self.removed.insert(id);
                batch.delete(schema::MEMBERS, id.to_string().into());
                let mark = Bytes::from("removed");
                batch.put(schema::MEMBERS_REMOVED, id.to_string().into(), mark);
            }
        }
    }

    /// Sets the attributes that a member publishes after it has started. Does nothing if the member has been removed.
    pub(crate) fn set_attributes(&mut self, id: MemberId, name: String, client_urls: Vec<String>, batch: &mut Batch) {
        self.update_member(id, batch, |member| {
            member.name = name;
            member.client_urls = client_urls;
        });
    }

    /// Major and minor number of [`Members::version`].
    pub fn version_numbers(&self) -> Option<(u64, u64)> {
        version_numbers(self.version()?)
    }

    /// Major and minor number of the settled version, which is the cluster version as it would be without a downgrade.
    pub fn settled_numbers(&self) -> Option<(u64, u64)> {
        let settled = self.settled_version.as_deref().or(self.version());
        version_numbers(settled?)
    }

    /// Whether the cluster version is at least `major.minor`.
    pub(crate) fn is_version_at_least(&self, major: u64, minor: u64) -> bool {
        self.version_numbers() >= Some((major, minor))
    }

    /// Sets the cluster version. Also sets the storage version, because the database file may only have fields that all
    /// members can read. A version that is set during a downgrade does not change the settled version.
    pub(crate) fn set_version(&mut self, version: String, downgrade: &Downgrade, batch: &mut Batch) {
        let mut put = |key, version: &String| {
            let key = Bytes::from_static(key);
            batch.put(schema::CLUSTER, key, version.clone().into());
        };
        let settled = if downgrade.enabled {
            self.settled_version.take().or(self.version.take())
        } else {
            None
        };
        let settled = settled.unwrap_or_else(|| version.clone());
        put(schema::CLUSTER_VERSION, &version);
        put(schema::SETTLED_VERSION, &settled);
        self.settled_version = Some(settled);
        self.version = Some(version.clone());
        let storage_version_key = Bytes::from_static(schema::STORAGE_VERSION);
        if self.is_version_at_least(3, 6) {
            batch.put(schema::META, storage_version_key, version.into());
        } else {
            batch.delete(schema::META, storage_version_key);
        }
    }

    fn update_member(&mut self, id: MemberId, batch: &mut Batch, revise: impl FnOnce(&mut Member)) {
        if let Some(mut member) = self.members.get(&id).cloned() {
            revise(&mut member);
            self.store(member, batch);
        }
    }

    fn store(&mut self, member: Member, batch: &mut Batch) {
        let json = go_json(&member);
        batch.put(schema::MEMBERS, member.id.to_string().into(), json.into());
        self.members.insert(member.id, member);
    }

    /// The members in the form that peers exchange: a JSON array, sorted by ID.
    pub fn to_json(&self) -> Vec<u8> {
        let members: Vec<&Member> = self.iter().collect();
        go_json(&members).into_bytes()
    }

    /// Decodes the v2 store written by [`Members::to_v2_tree`] or etcd; `None` if the data is something else.
    fn from_v2_tree(tree: &[u8]) -> Option<Members> {
        let tree: serde_json::Value = serde_json::from_slice(tree).ok()?;
        let cluster = &tree["Root"]["Children"]["0"]["Children"];
        let children = |dir: &str| cluster[dir]["Children"].as_object();
        let member = |(text, node): (&String, &serde_json::Value)| {
            let id = hex_id(text)?;
            let part = |name: &str| -> Option<Children> {
                serde_json::from_str(node["Children"][name]["Value"].as_str()?).ok()
            };
            let mut member = part("raftAttributes")?;
            // A member that has not started yet has no attributes.
            member.extend(part("attributes").unwrap_or_default());
            member.insert("id".to_owned(), id.0.into());
            serde_json::from_value(member.into()).ok()
        };
        let removed = children("removed_members").into_iter().flatten();
        Some(Members {
            removed: removed.filter_map(|(text, _)| hex_id(text)).collect(),
            ..Members::from_members(children("members")?.iter().filter_map(member))
        })
    }

    /// Encodes the membership as the JSON of etcd's v2 store, which is the data of a raft snapshot. etcd 3.5 reads its
    /// members from that data. `index` is the index of the snapshot.
    pub fn to_v2_tree(&self, index: u64) -> Bytes {
        let members = self
            .iter()
            .map(|member| (member.id.to_string(), member_node(index, member)));
        let removed = self.removed.iter().map(|id| {
            let path = format!("/0/removed_members/{id}");
            (id.to_string(), leaf(index, &path, "removed"))
        });
        let mut cluster = vec![
            ("members".to_owned(), dir(index, "/0/members", members)),
            ("removed_members".to_owned(), dir(index, "/0/removed_members", removed)),
        ];
        if let Some(version) = self.version() {
            cluster.push(("version".to_owned(), leaf(index, "/0/version", version)));
        }
        let top = [
            ("0".to_owned(), dir(index, "/0", cluster)),
            // This directory holds the keys of v2 clients and is always empty.
            ("1".to_owned(), dir(index, "/1", [])),
        ];
        let root = dir(index, "/", top);
        go_json(&json!({ "Root": root, "CurrentIndex": index, "CurrentVersion": 2 })).into()
    }
}

fn member_node(index: u64, member: &Member) -> serde_json::Value {
    let path = format!("/0/members/{}", member.id);
    let raft = if member.learner {
        json!({ "peerURLs": member.peer_urls, "isLearner": true })
    } else {
        json!({ "peerURLs": member.peer_urls })
    };
    let raft = leaf(index, &format!("{path}/raftAttributes"), &go_json(&raft));
    let mut children = vec![("raftAttributes".to_owned(), raft)];
    if !member.name.is_empty() {
        let attributes = json!({ "name": member.name, "clientURLs": member.client_urls });
        let attributes = leaf(index, &format!("{path}/attributes"), &go_json(&attributes));
        children.push(("attributes".to_owned(), attributes));
    }
    dir(index, &path, children)
}

type Children = serde_json::Map<String, serde_json::Value>;

fn leaf(index: u64, path: &str, value: &str) -> serde_json::Value {
    node(index, path, value, None)
}

fn dir(index: u64, path: &str, children: impl IntoIterator<Item = (String, serde_json::Value)>) -> serde_json::Value {
    node(index, path, "", Some(&children.into_iter().collect()))
}

/// A node of the v2 store. It is a leaf if `children` is `None`, and an empty directory if `children` is empty.
fn node(index: u64, path: &str, value: &str, children: Option<&Children>) -> serde_json::Value {
    json!({
        "Path": path,
        "CreatedIndex": index,
        "ModifiedIndex": index,
        "ExpireTime": "0001-01-01T00:00:00Z",
        "Value": value,
        "Children": children,
    })
}

/// Encodes `value` as JSON and escapes `<`, `>` and `&`, as Go's encoder does.
///
/// # Panics
/// When a map has keys that are not strings.
pub fn go_json(value: &impl Serialize) -> String {
    let text = serde_json::to_string(value).expect("all map keys are strings");
    text.replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026")
}

fn parse_id(bucket: &str, key: &[u8]) -> Result<MemberId, StateMachineError> {
    let reason = "the key is not a hexadecimal member ID";
    std::str::from_utf8(key)
        .ok()
        .and_then(hex_id)
        .ok_or_else(|| StateMachineError::invalid_record(bucket, key, &reason))
}

fn hex_id(text: &str) -> Option<MemberId> {
    text.parse().ok()
}

/// Major and minor number of a version `X.Y` or `X.Y.Z`. A suffix after `-` or `+` is ignored.
pub fn version_numbers(text: &str) -> Option<(u64, u64)> {
    let release = text.split(['-', '+']).next()?;
    let numbers: Result<Vec<u64>, _> = release.split('.').map(str::parse).collect();
    match numbers.ok()?[..] {
        [major, minor] | [major, minor, _] => Some((major, minor)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::MemberChange::{Add, Promote, Remove};
    use super::*;

    fn member(id: u64, name: &str, url: &str) -> Member {
        Member {
            id: MemberId(id),
            peer_urls: vec![url.to_owned()],
            learner: false,
            name: name.to_owned(),
            client_urls: Vec::new(),
        }
    }

    #[test]
    fn member_json_matches_etcd() {
        let text = r#"{"id":15947373293893513531,"peerURLs":["http://127.0.0.1:21882"],"isLearner":true,"name":"g1","clientURLs":["http://127.0.0.1:21881"]}"#;
        let parsed: Member = serde_json::from_str(text).expect("valid");
        assert_eq!(parsed.id, MemberId(15_947_373_293_893_513_531));
        assert!(parsed.learner);
        assert_eq!(serde_json::to_string(&parsed).expect("valid"), text);
        let promotion: Member = serde_json::from_str(r#"{"id":7,"peerURLs":null,"isPromote":true}"#).expect("valid");
        assert_eq!(promotion.peer_urls, Vec::<String>::new());
    }

    #[test]
    fn changes_are_validated_against_current_members() {
        let mut members = Members::default();
        let batch = &mut Batch::new();
        let first = member(1, "a", "http://a:2380");
        assert_eq!(members.check(&Add(first.clone())), Ok(()));
        members.apply(Add(first.clone()), batch);
        let refused = [
            (Add(first), RequestError::MemberExists),
            (Add(member(2, "b", "http://a:2380")), RequestError::PeerUrlExists),
            (Remove(MemberId(3)), RequestError::MemberNotFound),
            (Promote(MemberId(1)), RequestError::MemberNotLearner),
        ];
        for (change, request_error) in refused {
            assert_eq!(members.check(&change), Err(request_error), "{change:?}");
        }
        let learner = Member {
            learner: true,
            ..member(4, "d", "http://d:2380")
        };
        members.apply(Add(learner), batch);
        let removal = Remove(MemberId(1));
        assert_eq!(members.check(&removal), Err(RequestError::LastVoter));
        let removal_of_learner = Remove(MemberId(4));
        assert_eq!(members.check(&removal_of_learner), Ok(()));
        members.apply(Add(member(2, "b", "http://b:2380")), batch);
        assert_eq!(members.check(&removal), Ok(()));
        members.apply(removal, batch);
        let readded = Add(member(1, "a", "http://a:2380"));
        assert_eq!(members.check(&readded), Err(RequestError::MemberNotFound));
    }

    #[test]
    fn v2_tree_lists_members_removed_ids_and_version() {
        let mut members = Members::default();
        let batch = &mut Batch::new();
        members.apply(Add(member(0xabc, "n<1>", "http://a:2380")), batch);
        members.apply(Add(member(0xdef, "", "http://b:2380")), batch);
        members.apply(Remove(MemberId(0xdef)), batch);
        members.set_version("3.5.0".to_owned(), &Downgrade::default(), batch);
        let text = members.to_v2_tree(9);
        let tree: serde_json::Value = serde_json::from_slice(&text).expect("valid JSON");
        let cluster = &tree["Root"]["Children"]["0"]["Children"];
        let attributes = &cluster["members"]["Children"]["abc"]["Children"];
        assert_eq!(
            attributes["raftAttributes"]["Value"],
            r#"{"peerURLs":["http://a:2380"]}"#
        );
        let published = attributes["attributes"]["Value"].as_str().expect("text");
        assert!(published.contains(r"n\u003c1\u003e"));
        assert_eq!(cluster["removed_members"]["Children"]["def"]["Value"], "removed");
        assert_eq!(cluster["version"]["Value"], "3.5.0");
        assert!(tree["Root"]["Children"]["1"]["Children"].is_object());
    }
}
