//! Which versions of the cluster's file were deployed, when and by whom. Every host keeps a copy, so the record needs no
//! quorum, and a restore does not roll it back.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::listeners::{ACCEPT_UNAUTHENTICATED, PLAIN_PORT};
use super::{ClusterFile, Destination};
use crate::applications::ManagedUser;
use crate::command::guard::{Consent, Loss};
use crate::config::{ClientEntry, MemberName};
pub(crate) use crate::host::records::deployed::PATH;

/// Enough for a branch that is months old.
const DEPLOYMENTS_MAX: usize = 50;

/// Other releases read this, so a new key needs a default.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct History {
    /// The cluster's name.
    cluster: String,
    /// The name of the last deployed file, for the advice on the hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    file: Option<String>,
    /// The oldest first.
    deployments: Vec<Deployment>,
    /// How many runs have begun. It orders copies that have the same deployments.
    #[serde(default)]
    runs: u64,
    /// The run that deploys the last file, until it has finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unfinished: Option<UnfinishedRun>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct UnfinishedRun {
    by: String,
    time: u64,
    /// The number of the last deployment that has finished.
    after: Option<u64>,
}

/// A recorded deployment that a file would undo.
pub(crate) struct Undone<'a> {
    pub(crate) deployment: &'a Deployment,
    /// Each key, with its change in words.
    changes: Vec<(&'a str, String)>,
    pub(crate) origin: Origin,
}

/// Where a file with earlier values comes from, as [`super::checkout`] finds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A commit that descends from the deployed version. Only such a file needs no consent.
    Revert,
    /// A checkout that does not descend from the deployed version.
    Outdated,
    /// No repository has the file.
    Unversioned,
    Uncommitted,
    ShallowClone,
    GitFailed(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Commit {
    pub(super) id: String,
    /// The committer's date, in Unix seconds.
    pub(super) time: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Deployment {
    /// Orders the deployments, because the clocks of the operators' machines may differ.
    number: u64,
    /// In Unix seconds.
    time: u64,
    /// `USER@MACHINE`
    by: String,
    /// Of the file's text.
    sha256: String,
    /// See [`ClusterFile::entries`].
    pub(crate) entries: BTreeMap<String, String>,
    /// The newest commit from which these entries were deployed. Release 0.5.0 neither records nor keeps it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) commit: Option<Commit>,
}

impl History {
    /// The most advanced of the hosts' copies that belongs to the cluster of `file`.
    pub(crate) fn newest<'a>(copies: impl IntoIterator<Item = &'a History>, file: &ClusterFile) -> History {
        let own = copies.into_iter().filter(|copy| copy.cluster == file.name.as_str());
        own.max_by_key(|copy| {
            copy.last()
                .map(|last| (last.number, last.time, copy.runs, copy.unfinished.is_none()))
        })
        .cloned()
        .unwrap_or_default()
    }

    pub(crate) fn last(&self) -> Option<&Deployment> {
        self.deployments.last()
    }

    pub(crate) fn last_finished(&self) -> Option<&Deployment> {
        match &self.unfinished {
            Some(run) => self
                .deployments
                .iter()
                .find(|deployment| Some(deployment.number) == run.after),
            None => self.last(),
        }
    }

    /// The users of the last deployed file. `None` while a run is unfinished, and if the record cannot be understood.
    pub(crate) fn users(&self) -> Option<Vec<ManagedUser>> {
        let last = self.last().filter(|_| self.unfinished.is_none())?;
        Some(last.clients()?.iter().map(ClientEntry::user).collect())
    }

    /// The applications that an earlier deployment had, and the last finished one lacks.
    pub(crate) fn removed_applications(&self) -> BTreeSet<&str> {
        let Some(last) = self.last_finished() else {
            return BTreeSet::new();
        };
        let present = last.client_tables();
        let earlier = self.deployments.iter().filter(|it| it.number < last.number);
        let names = earlier.flat_map(|deployment| deployment.client_tables().into_keys());
        names.filter(|name| !present.contains_key(name)).collect()
    }

    /// By whom and when the run was begun that has not finished.
    pub(crate) fn unfinished(&self) -> Option<String> {
        self.unfinished
            .as_ref()
            .map(|run| format!("by {} at {}", run.by, timespec::format_utc(run.time)))
    }

    /// The history once a run begins to change the hosts to `file`.
    pub(crate) fn begin(self, file: &ClusterFile, by: &str, time: u64) -> History {
        let after = self.last_finished().map(|deployment| deployment.number);
        History {
            runs: self.runs + 1,
            unfinished: Some(UnfinishedRun {
                by: by.to_owned(),
                time,
                after,
            }),
            ..self.with(file, by, time)
        }
    }

    /// The ssh destination in the last deployed file that had this host.
    pub(crate) fn destination(&self, host: &MemberName) -> Option<String> {
        let value = self.deployments.iter().rev().find_map(|deployment| {
            let get = |key: &str| deployment.entries.get(&format!("hosts.{host}.{key}"));
            get("ssh").or(get("address"))
        })?;
        Destination::try_from(value.trim_matches('"').to_owned())
            .ok()
            .map(|it| it.0)
    }

    /// The deployment that has deleted this application, unless the last one has it.
    pub(crate) fn deletion_of(&self, application: &str) -> Option<&Deployment> {
        let has_it = |deployment: &Deployment| {
            let mut tables = deployment.entries.keys().filter_map(|key| key.rsplit_once('.'));
            tables.any(|(table, _)| table.strip_prefix("clients.") == Some(application))
        };
        self.deployments.get(self.deployments.iter().rposition(has_it)? + 1)
    }

    /// The history after a deployment of `file`. One with the same settings as the last is not recorded.
    pub(crate) fn with(mut self, file: &ClusterFile, by: &str, time: u64) -> History {
        if self.last().is_none_or(|last| last.entries != file.entries) {
            self.deployments.push(Deployment {
                number: self.last().map_or(1, |last| last.number + 1),
                time,
                by: by.to_owned(),
                sha256: file.sha256.as_str().to_owned(),
                entries: file.entries.clone(),
                commit: None,
            });
            self.deployments
                .drain(..self.deployments.len().saturating_sub(DEPLOYMENTS_MAX));
        }
        self.cluster = file.name.to_string();
        self.file = file.path.file_name().map(|name| name.to_string_lossy().into_owned());
        self.unfinished = None;
        self
    }

    /// Adds the commit of the last deployment, unless a newer one was deployed before. The descendants of an old commit
    /// include changes that the operator has gone back from, and those must not pass for reverts.
    pub(crate) fn at_commit(mut self, commit: Option<Commit>) -> History {
        let earlier = self.deployments.iter().flat_map(|deployment| &deployment.commit);
        let newest = earlier.map(|commit| commit.time).max().unwrap_or(0);
        if let (Some(last), Some(commit)) = (self.deployments.last_mut(), commit)
            && commit.time >= newest
        {
            last.commit = Some(commit);
        }
        self
    }

    /// The deployments whose changes `file` would undo. A change is undone if the file returns a key to
    /// a value that it had before.
    pub(crate) fn undone_by<'a>(&'a self, file: &'a ClusterFile) -> Vec<Undone<'a>> {
        let Some(last) = self.last() else {
            return Vec::new();
        };
        let mut undone: BTreeMap<usize, Vec<(&str, String)>> = BTreeMap::new();
        for (key, change) in last.changes_by(file) {
            let has_wanted_value = |deployment: &Deployment| deployment.entries.get(key) == file.entries.get(key);
            if let Some(earlier) = self.deployments.iter().rposition(has_wanted_value) {
                undone.entry(earlier + 1).or_default().push((key, change));
            }
        }
        undone
            .into_iter()
            .map(|(position, changes)| Undone {
                deployment: &self.deployments[position],
                changes,
                origin: Origin::Unversioned,
            })
            .collect()
    }
}

impl Deployment {
    /// Each key in which `file` differs, with its change in words.
    fn changes_by<'a>(&'a self, file: &'a ClusterFile) -> Vec<(&'a str, String)> {
        let show = |value: Option<&String>| value.map_or("not set", String::as_str).to_owned();
        let change = |key: &'a String| {
            let (present, wanted) = (self.entries.get(key), file.entries.get(key));
            (present != wanted).then(|| (key.as_str(), format!("{key}: {} -> {}", show(present), show(wanted))))
        };
        let keys = BTreeSet::from_iter(self.entries.keys().chain(file.entries.keys()));
        keys.into_iter().filter_map(change).collect()
    }

    /// For a `file` from before this deployment: all its differences undo it, even with values that were never deployed.
    pub(super) fn undone_by_older<'a>(&'a self, file: &'a ClusterFile, origin: Origin) -> Undone<'a> {
        Undone {
            deployment: self,
            changes: self.changes_by(file),
            origin,
        }
    }

    /// The latest time at which these entries are known to have been wanted, in Unix seconds.
    pub(super) fn last_seen(&self) -> u64 {
        self.commit
            .as_ref()
            .map_or(self.time, |commit| commit.time.max(self.time))
    }

    /// `None` if the record cannot be understood.
    pub(crate) fn clients(&self) -> Option<Vec<ClientEntry>> {
        let tables = self.client_tables();
        tables.values().map(|table| toml::from_str(table).ok()).collect()
    }

    /// The text of each application's table, by name. Up to 0.4.0, a name such as `secret-store` hid the values.
    pub(crate) fn client_tables(&self) -> BTreeMap<&str, String> {
        let mut tables: BTreeMap<&str, String> = BTreeMap::new();
        for (key, value) in &self.entries {
            if let Some((name, key)) = key.strip_prefix("clients.").and_then(|rest| rest.rsplit_once('.')) {
                let table = tables.entry(name).or_insert_with(|| format!("name = {name:?}"));
                *table += &format!("\n{key} = {value}");
            }
        }
        tables
    }
}

impl Undone<'_> {
    /// The loss, unless the file is a revert, or `is_intended` holds for all its keys.
    pub(crate) fn loss(&self, is_intended: impl Fn(&str) -> bool) -> Option<Loss> {
        let advice = match &self.origin {
            Origin::Revert => return None,
            Origin::Outdated => {
                "This checkout does not descend from the deployed version of the file. Pull or rebase, or commit what was deployed"
            }
            Origin::Unversioned => "Check that the file is up to date",
            Origin::Uncommitted => "The file or a parent has uncommitted changes. Commit them if they are a revert",
            Origin::ShallowClone => {
                "A shallow clone cannot show whether that is a revert. First run: git fetch --unshallow"
            }
            Origin::GitFailed(why) => &format!("Git cannot show whether that is a revert: {why}"),
        };
        self.changes.iter().any(|(key, _)| !is_intended(key)).then(|| Loss {
            consent: Consent::Undo(self.deployment.number.to_string()),
            text: format!("{self}. {advice}"),
        })
    }

    /// Whether the file is behind the deployments, as far as anything shows.
    pub(crate) fn is_outdated(&self) -> bool {
        matches!(self.origin, Origin::Outdated | Origin::Unversioned)
    }
}

impl fmt::Display for Undone<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let changes: Vec<&str> = self.changes.iter().map(|(_, change)| change.as_str()).collect();
        let verb = if self.origin == Origin::Revert {
            "reverts"
        } else {
            "undoes"
        };
        write!(
            formatter,
            "this file {verb} what was deployed {}: {}",
            self.deployment,
            changes.join("; ")
        )
    }
}

/// Whether `consent` is about `key`. An operator who names a host or an application knows about that change.
pub(crate) fn is_about(consent: &Consent, key: &str) -> bool {
    let table = match consent {
        Consent::Remove(host) => format!("hosts.{host}"),
        Consent::Revoke(client) | Consent::Readmit(client) => format!("clients.{client}"),
        // These settings have kept the plain port too.
        Consent::Disable(setting) if setting == PLAIN_PORT && ["tls.mode", ACCEPT_UNAUTHENTICATED].contains(&key) => {
            return true;
        }
        Consent::Disable(setting) => setting.clone(),
        Consent::NewCa(_) | Consent::Recreate(_) | Consent::Undo(_) | Consent::Discard(_) => return false,
    };
    key == table || key.starts_with(&format!("{table}."))
}

impl fmt::Display for Deployment {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "by {} at {}", self.by, timespec::format_utc(self.time))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const WEB: &str = "clients = [{ name = 'web', write = ['/web/'] }]";

    fn file(lines: &[&str]) -> ClusterFile {
        let text = format!("hosts = [{{ name = 'a', address = 'a.test' }}]\n{}", lines.join("\n"));
        ClusterFile::parse(Path::new("c.toml"), &text).expect("valid")
    }

    /// Ann has created the cluster, Bob has added an application, and a job has raised the quota.
    fn history() -> History {
        History::default()
            .with(&file(&["storage.quota = '1GiB'"]), "ann", 0)
            .with(&file(&["storage.quota = '1GiB'", WEB]), "bob", 60)
            .with(&file(&["storage.quota = '2GiB'", WEB]), "job", 120)
    }

    #[test]
    fn record_has_the_users_of_the_last_finished_file() {
        let deployed = file(&["clients = [{ name = 'a.b', read = ['/x/'], budget = '1MiB', write = ['/token/'] }]"]);
        let users = Vec::from_iter(deployed.clients.iter().map(ClientEntry::user));
        assert_eq!(history().with(&deployed, "ann", 180).users(), Some(users));
        assert_eq!(history().begin(&deployed, "ann", 180).users(), None);
    }

    #[test]
    fn record_has_every_destination_and_no_password() {
        for (name, ssh) in [("a", "ssh://admin@a.test:2222"), ("private-1", "a.test")] {
            let host = format!("name = '{name}', address = 'a.test', ssh = '{ssh}'");
            let text = format!("hosts = [{{ {host}, server.flags.discovery-password = 'hunter2' }}]");
            let deployed = ClusterFile::parse(Path::new("c.toml"), &text).expect("valid");
            let history = History::default().with(&deployed, "ann", 0);
            assert_eq!(history.destination(&deployed.hosts[0].name).as_deref(), Some(ssh));
            assert!(!format!("{history:?}").contains("hunter2"));
        }
    }

    #[test]
    fn earlier_and_edited_earlier_files_name_what_they_undo() {
        let bob = r#"this file undoes what was deployed by bob at 1970-01-01T00:01:00Z: clients.web.write: ["/web/"] -> not set"#;
        let job =
            r#"this file undoes what was deployed by job at 1970-01-01T00:02:00Z: storage.quota: "2GiB" -> "1GiB""#;
        let check = |lines: &[&str], expected: &[&str]| {
            let texts: Vec<String> = history()
                .undone_by(&file(lines))
                .iter()
                .map(ToString::to_string)
                .collect();
            assert_eq!(texts, expected);
        };
        check(&["storage.quota = '2GiB'", WEB], &[]);
        check(&["storage.quota = '3GiB'", WEB, "log.level = 'debug'"], &[]);
        check(&["storage.quota = '1GiB'"], &[bob, job]);
        check(&["storage.quota = '3GiB'", "log.level = 'debug'"], &[bob]);
    }

    #[test]
    fn undone_key_needs_consent_unless_another_consent_is_about_it() {
        let (history, old) = (history(), file(&["storage.quota = '1GiB'"]));
        let needed = |given: &str| -> Vec<String> {
            let given: Consent = given.parse().expect("a consent");
            let undone = history.undone_by(&old);
            let losses = undone
                .iter()
                .filter_map(|undone| undone.loss(|key| is_about(&given, key)));
            losses.map(|loss| loss.consent.to_string()).collect()
        };
        assert_eq!(needed("revoke:we"), ["--allow undo:2", "--allow undo:3"]);
        assert_eq!(needed("revoke:web"), ["--allow undo:3"]);
    }

    #[test]
    fn interrupted_deployment_is_recorded_and_protected() {
        let (old, new) = (
            file(&["storage.quota = '2GiB'", WEB]),
            file(&["storage.quota = '4GiB'", WEB]),
        );
        let begun = history().begin(&new, "eve", 180);
        assert_eq!(begun.unfinished().as_deref(), Some("by eve at 1970-01-01T00:03:00Z"));
        assert_eq!(begun.last_finished(), history().last());
        assert_eq!(begun.undone_by(&old).len(), 1);

        // A host that was down keeps the copy that it had.
        let finished = begun.clone().with(&new, "eve", 200);
        assert_eq!(History::newest([&finished, &begun], &new).unfinished(), None);
        let again = finished.clone().begin(&new, "ann", 240);
        assert_eq!(History::newest([&again, &finished], &new), again);
    }

    #[test]
    fn deleted_application_is_known_until_it_is_deployed_again() {
        let deleted = history()
            .with(&file(&[]), "eve", 180)
            .with(&file(&["log.level = 'debug'"]), "job", 240);
        assert_eq!(deleted.deletion_of("web").map(|it| it.by.as_str()), Some("eve"));
        assert_eq!(deleted.deletion_of("dns"), None);
        assert_eq!(deleted.with(&file(&[WEB]), "ann", 300).deletion_of("web"), None);
    }

    #[test]
    fn only_changed_settings_are_recorded_and_secrets_never() {
        let same = file(&["# A comment.", WEB, "[storage]", "quota = \"2GiB\""]);
        assert_eq!(history().with(&same, "ann", 999), history());
        let secret = history().with(&file(&["server.flags.discovery-password = 'hunter2'"]), "ann", 0);
        assert!(!format!("{secret:?}").contains("hunter2"));
    }

    #[test]
    fn newest_copy_of_the_same_cluster_counts_whatever_its_time() {
        let later = history().with(&file(&[]), "ann", 5);
        let other = later.clone().with(&file(&["cluster.token = 'other'"]), "ann", 999);
        assert_eq!(History::newest([&history(), &later, &other], &file(&[])), later);
    }
}
