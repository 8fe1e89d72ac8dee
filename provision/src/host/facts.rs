//! The present state of the host or directory tree being provisioned, as far as the plan depends on it.

use std::collections::{BTreeMap, BTreeSet};

use crate::command::{Failure, Hint};
use crate::config::Stage;
use crate::desired::jobs::PERSISTENT_TIMERS;
use crate::desired::{Access, DesiredState};
use crate::host::records::state::{State, StateError};
use crate::host::server::running_settings::RunningSettings;
use crate::host::{Entry, FileAttributes, Host, HostError, ServiceIds, Target, UnitFacts, systemd};
use crate::paths;

#[derive(Clone, Debug)]
pub(crate) struct Facts {
    pub(crate) target: Target,
    pub(crate) can_set_owners: bool,
    /// What exists at each path that the configuration or an earlier run names, and at those of the timers' stamps.
    pub(crate) entries: BTreeMap<String, Entry>,
    pub(crate) service_ids: Option<ServiceIds>,
    pub(crate) units: BTreeMap<String, UnitFacts>,
    pub(crate) running_settings: Option<RunningSettings>,
    /// The state recorded by earlier runs.
    pub(crate) state: State,
    /// The old data directory, if it still holds the member's data and the server is about to start in a different,
    /// empty directory.
    pub(crate) abandoned_data_dir: Option<String>,
    /// Likewise for the log: its old directory, and the new one that has no log.
    pub(crate) abandoned_wal_dir: Option<(String, String)>,
}

/// Why the facts could not be gathered.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FactsError {
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    State(#[from] StateError),
}

impl Failure for FactsError {
    fn hints(&self) -> Vec<Hint> {
        match self {
            FactsError::Host(error) => error.hints(),
            FactsError::State(StateError::Damaged { .. }) => vec![Hint::text(
                "move it away to start over: every file that differs from the configuration then counts as edited by hand",
            )],
            FactsError::State(StateError::TooNew { .. }) => vec![Hint::text("use the newer version")],
        }
    }
}

impl Facts {
    /// Examines everything that `desired` or an earlier run names.
    ///
    /// # Errors
    /// When the target cannot be read, or the recorded state is damaged.
    pub(crate) fn gather(host: &dyn Host, desired: &DesiredState) -> Result<Facts, FactsError> {
        let state = recorded_state(host)?;
        let mut paths: BTreeSet<&str> = state.files.keys().map(String::as_str).collect();
        paths.extend(desired.files.iter().map(|file| file.path.as_str()));
        let dirs = desired.folders.iter().chain(&desired.drop_ins);
        paths.extend(dirs.map(|dir| dir.path.as_str()));
        let stamps = PERSISTENT_TIMERS.map(systemd::stamp_path);
        paths.extend(stamps.iter().map(String::as_str));
        let mut entries = BTreeMap::new();
        for path in paths {
            entries.insert(path.to_owned(), host.entry(path)?);
        }
        let recorded_units = state.files.keys().filter_map(|path| unit_name(path));
        let names: BTreeSet<&str> = desired
            .units
            .iter()
            .map(|unit| unit.name)
            .chain(recorded_units)
            .collect();
        let names = Vec::from_iter(names);
        let units = names
            .iter()
            .map(|name| (*name).to_owned())
            .zip(host.units(&names)?)
            .collect();
        // A host that joins as a new member is meant to start without its old data, so that data does not count as
        // abandoned.
        let record = state.cluster.as_ref();
        let is_joining = record.is_some_and(|record| record.stage == Stage::Joining);
        let abandoned_data_dir = find_abandoned_data(host, desired, &entries).filter(|_| !is_joining);
        let abandoned_wal_dir = find_abandoned_log(host, desired, &entries).filter(|_| !is_joining);
        Ok(Facts {
            target: host.target().clone(),
            can_set_owners: host.can_set_owners(),
            entries,
            service_ids: host.service_ids()?,
            units,
            running_settings: RunningSettings::read(host),
            state,
            abandoned_data_dir,
            abandoned_wal_dir,
        })
    }

    pub(crate) fn is_live(&self) -> bool {
        self.target == Target::Live
    }

    /// Whether the directory's file system is known to insist on these attributes.
    pub(crate) fn has_fixed_access(&self, path: &str, attributes: FileAttributes) -> bool {
        let fixed = self.state.fixed_access.as_ref();
        fixed.is_some_and(|fixed| fixed.path == path && fixed.attributes == attributes)
    }

    /// Whether the file's content differs from the desired content.
    pub(crate) fn is_pending(&self, desired: &DesiredState, path: &str) -> bool {
        let wanted = desired.files.iter().find(|file| file.path == path);
        let Some(Entry::File { content, .. }) = self.entries.get(path) else {
            return wanted.is_some();
        };
        wanted.is_none_or(|file| file.content.as_bytes() != content)
    }

    /// The systemd state of a unit. Returns the default value if the unit's state was not gathered.
    pub(crate) fn unit(&self, name: &str) -> UnitFacts {
        self.units.get(name).copied().unwrap_or_default()
    }
}

/// Finds data that the server would leave behind. A server that starts in an empty directory creates a new, empty
/// cluster and reports itself healthy.
fn find_abandoned_data(host: &dyn Host, desired: &DesiredState, entries: &BTreeMap<String, Entry>) -> Option<String> {
    let new = &desired.data_dir;
    let Entry::File { content, .. } = entries.get(paths::ENVIRONMENT_FILE)? else {
        return None;
    };
    let old = variable(&String::from_utf8_lossy(content), "ETCD_DATA_DIR").filter(|old| old != new)?;
    // Data on a dead disk, which cannot be read, does not count.
    let has_member = |dir: &str| {
        let member = host.entry(&format!("{dir}/member"));
        matches!(member, Ok(Entry::Dir { .. }))
    };
    (has_member(&old) && !has_member(new)).then_some(old)
}

/// Finds a log that the server would leave behind, although it keeps its database. The server would not start.
fn find_abandoned_log(
    host: &dyn Host,
    desired: &DesiredState,
    entries: &BTreeMap<String, Entry>,
) -> Option<(String, String)> {
    let Entry::File { content, .. } = entries.get(paths::ENVIRONMENT_FILE)? else {
        return None;
    };
    let wanted = desired.files.iter().find(|file| file.path == paths::ENVIRONMENT_FILE)?;
    let wal_dir = |environment: &str| {
        let inside = || Some(format!("{}/member/wal", variable(environment, "ETCD_DATA_DIR")?));
        variable(environment, "ETCD_WAL_DIR").or_else(inside)
    };
    let (old, new) = (wal_dir(&String::from_utf8_lossy(content))?, wal_dir(&wanted.content)?);
    let has_log = |dir: &str| {
        std::fs::read_dir(host.target().path(dir))
            .into_iter()
            .flatten()
            .flatten()
            .any(|entry| entry.path().extension() == Some("wal".as_ref()))
    };
    let has_database = host.target().path(&desired.data_dir).join("member").exists();
    (old != new && has_database && has_log(&old) && !has_log(&new)).then_some((old, new))
}

/// The value of a variable in the server's environment file.
fn variable(environment: &str, name: &str) -> Option<String> {
    let value = environment
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))?;
    Some(value.trim_matches('"').to_owned())
}

/// The name of the unit at this path, if it is in the directory of units.
pub(crate) fn unit_name(path: &str) -> Option<&str> {
    path.strip_prefix(paths::UNIT_DIR)?.strip_prefix('/')
}

/// The state that earlier runs recorded. Returns the default state before the first run.
///
/// # Errors
/// When the file cannot be read or is damaged.
pub(crate) fn recorded_state(host: &dyn Host) -> Result<State, FactsError> {
    match host.entry(paths::STATE_FILE)? {
        Entry::File { content, .. } => Ok(State::from_bytes(paths::STATE_FILE, &content)?),
        _ => Ok(State::default()),
    }
}

/// Only root can read the state file.
const STATE_ACCESS: Access = Access::root(0o640);

pub(crate) fn write_state(host: &mut dyn Host, state: &State) -> Result<(), HostError> {
    host.replace_file(paths::STATE_FILE, &state.to_bytes(), STATE_ACCESS)
}
