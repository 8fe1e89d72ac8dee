//! Rolls back from holdfast to the etcd whose data it took over.

use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::client::{MemberAddress, health};
use crate::command::CommandError;
use crate::host::arguments::GlobalArguments;
use crate::host::prepare::{WhenMissing, prepare};
use crate::host::{Host, HostError, Ownership, SavedOwnership, UnitAction, file_error, replace_file, sync_parent};
use crate::output::{Output, StepStatus};
use crate::setup::adopt::{Dependents, Supervisor};
use crate::{clock, paths};

/// Timeout for etcd to start. Like holdfast, etcd needs minutes to read a large log.
const ETCD_START_TIMEOUT: Duration = Duration::from_secs(600);

/// The state needed to run etcd again on its data. Written to disk before anything is changed.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AdoptionRecord {
    pub(crate) keeper: Supervisor,
    /// The version of the etcd that was taken over. Earlier releases of provision did not record the version.
    #[serde(default)]
    pub(crate) version: Option<String>,
    /// The data directories, with their previous owners.
    pub(crate) folders: Vec<SavedOwnership>,
    /// The units that depend on etcd, as they were before the takeover or the return to etcd began.
    #[serde(default)]
    pub(crate) dependents: Dependents,
}

impl AdoptionRecord {
    /// The record of an interrupted takeover.
    pub(crate) fn unfinished() -> Result<Option<AdoptionRecord>, HostError> {
        AdoptionRecord::read(paths::ADOPTION_FILE)
    }

    /// The record of the completed takeover that created this host's member.
    pub(crate) fn completed() -> Result<Option<AdoptionRecord>, HostError> {
        AdoptionRecord::read(paths::ADOPTED_FILE)
    }

    fn read(path: &str) -> Result<Option<AdoptionRecord>, HostError> {
        let read = match std::fs::read(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(file_error("read", path))?,
        };
        let parsed = serde_json::from_slice(&read).map_err(std::io::Error::from);
        parsed.map(Some).map_err(file_error("parse", path))
    }

    /// Marks the start of a takeover, or of its rollback.
    pub(crate) fn write(&self) -> Result<(), HostError> {
        let text = serde_json::to_vec_pretty(self).expect("paths and numbers serialize");
        write_private_file(Path::new(paths::ADOPTION_FILE), &text)
    }

    /// Marks the takeover as complete, and keeps the record for `adopt --back`.
    pub(crate) fn mark_finished() -> Result<(), HostError> {
        let (from, to) = (paths::ADOPTION_FILE, paths::ADOPTED_FILE);
        std::fs::rename(from, to).map_err(file_error("move", from))?;
        sync_parent(Path::new(to))
    }

    fn remove_records() -> Result<(), HostError> {
        for path in [paths::ADOPTED_FILE, paths::ADOPTION_FILE] {
            match std::fs::remove_file(path) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                removed => removed.map_err(file_error("remove", path))?,
            }
        }
        sync_parent(Path::new(paths::ADOPTION_FILE))
    }

    /// Starts the dependent units that have stopped: an application may exit when its member is away, and systemd stops
    /// some of them when etcd fails. A unit that does not start is no reason to stop a healthy member again.
    pub(crate) fn start_dependents(&self, output: &Output) {
        let attempted = self.dependents.start_stopped();
        if attempted.is_empty() {
            return;
        }
        let stopped = self.dependents.stopped();
        for unit in attempted {
            let status = if stopped.contains(&unit) {
                StepStatus::Failed
            } else {
                StepStatus::Changed
            };
            output.log(status, "adopt", &format!("start {unit} again"), json!({ "unit": unit }));
        }
    }

    /// Fails unless all dependent units that ran before run now. `done` says what has succeeded.
    pub(crate) fn require_dependents(&self, done: &str, output: &Output) -> Result<(), HostError> {
        self.start_dependents(output);
        let stopped = self.dependents.stopped().join(" ");
        if stopped.is_empty() {
            return Ok(());
        }
        Err(HostError::NotServing(format!(
            "{done}, but units that depend on it have stopped and do not start; see: systemctl status {stopped}"
        )))
    }

    /// Returns the data to etcd, waits until etcd is healthy, and starts the dependent units that have stopped.
    pub(crate) fn roll_back(&self, global: &GlobalArguments, output: &Output) -> Result<(), CommandError> {
        let mut prepared = prepare(global, WhenMissing::Refuse)?;
        for unit in &prepared.desired.units {
            let facts = prepared.facts.unit(unit.name);
            if facts.active {
                prepared.host.act_on_unit(unit.name, UnitAction::Stop)?;
            }
            if facts.enabled {
                prepared.host.act_on_unit(unit.name, UnitAction::Disable)?;
            }
        }
        prepared.host.reload_manager()?;
        // At the next boot, systemd-tmpfiles would give the data directory back to holdfast. A later plan restores the file.
        for file in &prepared.desired.files {
            if file.path.ends_with("/tmpfiles.d/holdfast.conf") && Path::new(&file.path).exists() {
                prepared.host.remove_file(&file.path)?;
            }
        }
        for dir in &self.folders {
            dir.restore()?;
        }
        self.keeper.restore()?;
        let endpoint = MemberAddress::local(&prepared.configuration.spec);
        let is_healthy = || health(&endpoint).is_ok_and(|health| health.is_healthy());
        let came_up = clock::wait_for(ETCD_START_TIMEOUT, || {
            if is_healthy() {
                Some(true)
            } else {
                self.keeper.has_given_up().then_some(false)
            }
        });
        if came_up != Some(true) {
            let text = format!("etcd does not become healthy ({})", self.keeper);
            return Err(HostError::NotServing(text).into());
        }
        self.start_dependents(output);
        Ok(AdoptionRecord::remove_records()?)
    }
}

/// Writes a file that only root can read, because the service's group may not exist yet.
pub(crate) fn write_private_file(path: &Path, content: &[u8]) -> Result<(), HostError> {
    let dir = path.parent().unwrap_or(Path::new("/"));
    std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
    let ownership = Ownership {
        ids: Some((0, 0)),
        mode: 0o600,
    };
    replace_file(path, content, ownership)
}
