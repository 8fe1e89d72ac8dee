//! The records of the commands that change this host: who ran what, when, and with which error.
//!
//! | file | content |
//! |---|---|
//! | `commands.json` | the last runs, for the operator; no decision depends on it |
//! | `unfinished-restore.json`, `unfinished-setup.json` | an open record: its command has begun to change the host |
//! | `failed-reload.json` | the last reload, if it has failed |
//!
//! An open record has its own file, so that it can be closed on a full disk. An error of writing stops only a restore,
//! which needs that directory anyway. Any other command may be the remedy for the error.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::state_file;
use crate::clock;
use crate::command::ShellCommand;
use crate::exit_code::Exit;
use crate::host::{HostError, Ownership, remove_if_present, replace_file, sync_parent};
use crate::paths::PROVISION_DIR;

const HISTORY: &str = "commands.json";
const OPEN_RESTORE: &str = "unfinished-restore.json";
const OPEN_SETUP: &str = "unfinished-setup.json";
const FAILED_RELOAD: &str = "failed-reload.json";
pub(crate) const FILE_NAMES: [&str; 4] = [HISTORY, OPEN_RESTORE, OPEN_SETUP, FAILED_RELOAD];

/// Enough for several incidents, and small enough to be rewritten by each command.
const HISTORY_MAX: usize = 100;
/// An error becomes a part of a headline.
const ERROR_CHARS_MAX: usize = 400;

/// What the command of this process is. A host's request gets it from the operator's machine.
static OPERATION: Mutex<Option<Operation>> = Mutex::new(None);
static RECORDER: Mutex<Option<Recorder>> = Mutex::new(None);

/// When a command's record stays open, and which records the command closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[schemars(rename = "CommandRole")]
pub(crate) enum Role {
    /// An interruption leaves nothing to finish, or has its own finding.
    Routine,
    /// Its error is kept. A unit completes an interrupted one.
    Reload,
    /// It stays open if it is interrupted. After a failure, the diagnosis finds the cause on the host.
    Setup,
    /// Like a setup, and it also decides which data the member has, so it closes a restore.
    Recovery,
    /// It stays open after a failure too: nothing else says that the member's data is unwanted.
    Restore,
}

/// One command of an operator or a unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Operation {
    pub(crate) who: String,
    pub(crate) unix_seconds: u64,
    /// Without secrets and consents, and with absolute times and paths.
    pub(crate) command: ShellCommand,
    pub(crate) role: Role,
    /// Whether it runs on another machine, with a cluster's file.
    pub(crate) is_remote: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct CommandRecord {
    #[serde(flatten)]
    pub(crate) operation: Operation,
    /// `None` while it runs, and after an interruption.
    pub(crate) exit_code: Option<u8>,
    pub(crate) error: Option<String>,
    /// The boot, the PID and the start time of its process.
    pub(crate) process: Option<String>,
    /// Whether a restore or a recovery has replaced the data. A repetition could then discard new writes.
    #[serde(default)]
    pub(crate) is_data_in_place: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Preparing,
    /// A restore has its confirmation, and still reads its data.
    Confirmed,
    Changing,
    /// The data is in place, so a repetition could discard new writes.
    Settled,
}

struct Recorder {
    dir: PathBuf,
    record: CommandRecord,
    /// A unit repeats its command by itself, or has its own finding.
    is_scheduled: bool,
    stage: Stage,
    /// The open record that this one has replaced before any change.
    replaced: Option<CommandRecord>,
    /// Whether a further request of the same command has to follow.
    is_continued: bool,
}

/// Sets the command of this process.
pub(crate) fn remember(operation: Operation) {
    *OPERATION.lock().unwrap_or_else(PoisonError::into_inner) = Some(operation);
}

pub(crate) fn operation() -> Option<Operation> {
    OPERATION.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Starts to record `operation` on this host. Until then, the other functions do nothing.
pub(crate) fn begin(operation: Operation, is_scheduled: bool) {
    let recorder = Recorder::new(Path::new(PROVISION_DIR), operation, is_scheduled);
    *RECORDER.lock().unwrap_or_else(PoisonError::into_inner) = Some(recorder);
}

fn with_recorder(action: impl FnOnce(&mut Recorder)) {
    if let Some(recorder) = RECORDER.lock().unwrap_or_else(PoisonError::into_inner).as_mut() {
        action(recorder);
    }
}

/// Precedes each change of a file or a unit. A restore may set the host up before it asks, so that does not count.
pub(crate) fn note_change() {
    with_recorder(|recorder| {
        if recorder.role() != Role::Restore {
            recorder.advance(Stage::Changing);
        }
    });
}

/// The operator has confirmed a restore on the command line.
pub(crate) fn note_confirmation() {
    with_recorder(|recorder| recorder.advance(Stage::Confirmed));
}

/// Precedes the first step of a restore or a recovery.
///
/// # Errors
/// When a restore cannot open its record. After an interruption, nothing would keep the unwanted data from being started.
pub(crate) fn note_data_change() -> Result<(), HostError> {
    let mut result = Ok(());
    with_recorder(|recorder| result = recorder.begin_data_change());
    result
}

/// Like [`note_data_change`], in a request after which the operator's machine must send another.
pub(crate) fn note_partial_data_change() -> Result<(), HostError> {
    with_recorder(|recorder| recorder.is_continued = true);
    note_data_change()
}

/// The member has the data that it is to serve.
pub(crate) fn note_data_in_place() {
    with_recorder(|recorder| recorder.advance(Stage::Settled));
}

/// Records how the command has ended.
pub(crate) fn end(exit: Exit, error: Option<String>) {
    let recorder = RECORDER.lock().unwrap_or_else(PoisonError::into_inner).take();
    if let Some(recorder) = recorder {
        recorder.end(exit, error);
    }
}

/// Records the error with which the process is aborted. An open record stays open.
pub(crate) fn abort(error: &str) {
    with_recorder(|recorder| {
        recorder.record.error = Some(shorten(error));
        recorder.save();
    });
}

impl Recorder {
    fn new(dir: &Path, operation: Operation, is_scheduled: bool) -> Recorder {
        Recorder {
            dir: dir.to_owned(),
            record: CommandRecord {
                operation,
                exit_code: None,
                error: None,
                process: process_identity(std::process::id()),
                is_data_in_place: false,
            },
            is_scheduled,
            stage: Stage::Preparing,
            replaced: None,
            is_continued: false,
        }
    }

    fn role(&self) -> Role {
        self.record.operation.role
    }

    /// The file in which this command's record is open. A deployment has its own record.
    fn own_file(&self) -> Option<&'static str> {
        match self.role() {
            _ if self.is_scheduled => None,
            Role::Restore => Some(OPEN_RESTORE),
            Role::Setup | Role::Recovery if !self.record.operation.is_remote => Some(OPEN_SETUP),
            _ => None,
        }
    }

    fn begin_data_change(&mut self) -> Result<(), HostError> {
        // A host that `provision` does not manage has no records.
        let opens_restore = self.own_file() == Some(OPEN_RESTORE) && self.stage < Stage::Changing;
        if opens_restore && state_file::may_exist(&self.dir) {
            self.try_write(OPEN_RESTORE, &self.record)?;
        }
        self.advance(Stage::Changing);
        Ok(())
    }

    fn advance(&mut self, stage: Stage) {
        if stage <= self.stage {
            return;
        }
        if stage == Stage::Confirmed {
            self.replaced = self.own_file().and_then(|name| self.read(name));
        }
        self.stage = stage;
        if stage < Stage::Settled {
            if self.own_file().is_some() {
                self.save();
            }
        } else if self.own_file().is_some() && !self.record.operation.is_remote {
            // The start of the server and of its timers remains, which is a setup. One of the two records is always open.
            self.record.is_data_in_place = true;
            if self.try_write(OPEN_SETUP, &self.record).is_ok() && self.role() != Role::Setup {
                self.remove(OPEN_RESTORE);
            }
        } else {
            self.close_superseded();
        }
    }

    fn save(&self) {
        if let (Some(name), Stage::Confirmed | Stage::Changing) = (self.own_file(), self.stage) {
            self.write(name, &self.record);
        }
        self.add_to_history();
    }

    fn end(mut self, exit: Exit, error: Option<String>) {
        self.record.exit_code = Some(exit.code());
        self.record.error = error.map(|error| shorten(&error));
        let (is_done, has_changed) = (exit == Exit::Done, self.stage >= Stage::Changing);
        let has_failed = matches!(
            exit,
            Exit::Failed | Exit::Unhealthy | Exit::PartlyDone | Exit::VerificationFailed
        );

        match (self.role(), self.stage) {
            (Role::Restore, Stage::Changing) if !is_done || self.is_continued => return self.save(),
            (Role::Reload, _) if is_done => self.remove(FAILED_RELOAD),
            (Role::Reload, _) if exit != Exit::Deferred => self.write(FAILED_RELOAD, &self.record),
            _ if is_done || has_changed => self.close_superseded(),
            _ => self.keep_earlier_record(has_failed),
        }

        // A run that has refused, or has found nothing to do, leaves the host as it was.
        let has_worked = is_done && self.role() == Role::Routine && !self.is_scheduled;
        if has_changed || has_failed || has_worked || self.stage == Stage::Confirmed {
            self.add_to_history();
        }
    }

    /// This run has changed nothing. If it was the repetition of an open command, its failure is that one's last error.
    fn keep_earlier_record(&mut self, has_failed: bool) {
        let Some(name) = self.own_file() else { return };
        let has_replaced = self.stage == Stage::Confirmed;
        let earlier = if has_replaced {
            self.replaced.take()
        } else {
            self.read(name)
        };
        match earlier {
            Some(earlier) if has_failed && earlier.operation.command == self.record.operation.command => {
                let error = self.record.error.clone();
                self.write(name, &CommandRecord { error, ..earlier });
            }
            Some(earlier) if has_replaced => self.write(name, &earlier),
            None if has_replaced => self.remove(name),
            _ => {}
        }
    }

    /// Closes this command's record, and those that it makes obsolete.
    fn close_superseded(&self) {
        let is_remote = |record: CommandRecord| record.operation.is_remote;
        let closes_restore = match self.role() {
            Role::Routine | Role::Reload => return,
            // A deployment finishes the restore of a cluster.
            Role::Setup => self.record.operation.is_remote && self.read(OPEN_RESTORE).is_some_and(is_remote),
            Role::Recovery | Role::Restore => true,
        };
        if closes_restore {
            self.remove(OPEN_RESTORE);
        }
        self.remove(OPEN_SETUP);
        self.remove(FAILED_RELOAD);
    }

    /// The requests of one command share an entry.
    fn add_to_history(&self) {
        let mut history: Vec<CommandRecord> = self.read(HISTORY).unwrap_or_default();
        history.retain(|record| record.operation != self.record.operation);
        history.push(self.record.clone());
        self.write(HISTORY, &&history[history.len().saturating_sub(HISTORY_MAX)..]);
    }

    fn read<T: serde::de::DeserializeOwned>(&self, name: &str) -> Option<T> {
        state_file::read(&self.dir.join(name)).ok()?
    }

    fn write(&self, name: &str, content: &impl Serialize) {
        let _ = self.try_write(name, content);
    }

    fn try_write(&self, name: &str, content: &impl Serialize) -> Result<(), HostError> {
        let (path, text) = (self.dir.join(name), format!("{:#}\n", serde_json::json!(content)));
        let mode = if name == HISTORY { 0o600 } else { 0o640 };
        replace_file(&path, text.as_bytes(), Ownership::from_parent_dir(&path, mode)?)
    }

    fn remove(&self, name: &str) {
        let path = self.dir.join(name);
        if state_file::may_exist(&path) {
            let _ = remove_if_present(&path).and_then(|()| sync_parent(&path));
        }
    }
}

fn shorten(error: &str) -> String {
    error.chars().take(ERROR_CHARS_MAX).collect()
}

/// Unlike a PID, this is never reused. `None` once the process has ended.
fn process_identity(pid: u32) -> Option<String> {
    let boot = std::fs::read_to_string(crate::paths::BOOT_ID).unwrap_or_default();
    let stat = procfs::process::Process::new(pid.cast_signed()).ok()?.stat().ok()?;
    (stat.state != 'Z').then(|| format!("{pid} {} {}", stat.starttime, boot.trim()))
}

impl CommandRecord {
    fn is_running(&self) -> bool {
        let pid = self
            .process
            .as_ref()
            .and_then(|text| text.split(' ').next()?.parse().ok());
        self.exit_code.is_none() && pid.is_some_and(|pid| process_identity(pid) == self.process)
    }
}

impl Operation {
    pub(crate) fn starting_now(who: String, command: ShellCommand, role: Role, is_remote: bool) -> Operation {
        Operation {
            who,
            unix_seconds: clock::unix_seconds(),
            command,
            role,
            is_remote,
        }
    }
}

/// The open records in `dir` whose commands no longer run, each with its file. That of a restore comes first.
pub(crate) fn unfinished(dir: &Path) -> Vec<(PathBuf, Result<CommandRecord, HostError>)> {
    let read_abandoned = |path: &Path| -> Result<Option<CommandRecord>, HostError> {
        let Some(record) = state_file::read::<CommandRecord>(path)? else {
            return Ok(None);
        };
        // The command may have closed its record and ended since the first reading.
        let is_abandoned = !record.is_running() && state_file::read(path)?.as_ref() == Some(&record);
        Ok(is_abandoned.then_some(record))
    };
    let paths = [OPEN_RESTORE, OPEN_SETUP].map(|name| dir.join(name)).into_iter();
    paths
        .filter_map(|path| Some((path.clone(), read_abandoned(&path).transpose()?)))
        .collect()
}

pub(crate) fn failed_reload(dir: &Path) -> Result<Option<CommandRecord>, HostError> {
    state_file::read(&dir.join(FAILED_RELOAD))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::shell_command;

    /// Runs a command up to `stage`. Without an exit code, it is killed there.
    fn run(dir: &Path, role: Role, stage: Stage, exit: Option<Exit>) {
        let operation = Operation::starting_now("me".to_owned(), shell_command![format!("{role:?}")], role, false);
        let mut recorder = Recorder::new(dir, operation, false);
        recorder.record.process = None;
        for reached in [Stage::Confirmed, Stage::Changing, Stage::Settled] {
            if reached <= stage && (reached != Stage::Confirmed || role == Role::Restore) {
                recorder.advance(reached);
            }
        }
        if let Some(exit) = exit {
            recorder.end(exit, (exit != Exit::Done).then(|| "why".to_owned()));
        }
    }

    fn open_roles(dir: &Path) -> Vec<Role> {
        let records = unfinished(dir).into_iter();
        records.map(|(_, record)| record.unwrap().operation.role).collect()
    }

    fn all_runs() -> Vec<(Role, Stage, Option<Exit>)> {
        let mut runs = Vec::new();
        for role in [Role::Routine, Role::Reload, Role::Setup, Role::Recovery, Role::Restore] {
            for stage in [Stage::Preparing, Stage::Confirmed, Stage::Changing, Stage::Settled] {
                let exits = Exit::ALL.map(Some).into_iter().chain([None]);
                runs.extend(exits.map(|exit| (role, stage, exit)));
            }
        }
        runs
    }

    #[test]
    fn record_stays_open_only_if_its_command_has_left_work() {
        for (role, stage, exit) in all_runs() {
            let dir = tempfile::tempdir().unwrap();
            run(dir.path(), role, stage, exit);
            let is_open = match (role, stage) {
                (Role::Restore, Stage::Changing) => exit != Some(Exit::Done),
                (Role::Restore, Stage::Confirmed) | (Role::Setup | Role::Recovery, Stage::Changing) => exit.is_none(),
                (Role::Restore | Role::Recovery | Role::Setup, Stage::Settled) => exit.is_none(),
                _ => false,
            };
            let expected = Vec::from_iter(is_open.then_some(role));
            assert_eq!(open_roles(dir.path()), expected, "{stage:?} {exit:?}");
        }
    }

    #[test]
    fn open_restore_outlasts_every_run_that_does_not_decide_about_the_data() {
        for (role, stage, exit) in all_runs() {
            let dir = tempfile::tempdir().unwrap();
            run(dir.path(), Role::Restore, Stage::Changing, None);
            run(dir.path(), role, stage, exit);
            let has_decided = stage == Stage::Settled || exit == Some(Exit::Done);
            let is_closed = match role {
                Role::Restore => has_decided,
                Role::Recovery => has_decided || (stage == Stage::Changing && exit.is_some()),
                _ => false,
            };
            let is_open = dir.path().join(OPEN_RESTORE).exists();
            assert_eq!(is_open, !is_closed, "{role:?} {stage:?} {exit:?}");
        }
    }

    #[test]
    fn only_a_restore_needs_its_record() {
        let dir = tempfile::tempdir().unwrap();
        for name in [OPEN_RESTORE, OPEN_SETUP] {
            std::fs::create_dir_all(dir.path().join(name).join("in-the-way")).unwrap();
        }
        for role in [Role::Recovery, Role::Restore] {
            let operation = Operation::starting_now("me".to_owned(), shell_command!["a"], role, false);
            let begun = Recorder::new(dir.path(), operation, false).begin_data_change();
            assert_eq!(begun.is_err(), role == Role::Restore);
        }
    }

    #[test]
    fn running_command_is_not_unfinished_and_history_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        for number in 0..=HISTORY_MAX {
            let operation = Operation::starting_now(number.to_string(), shell_command!["a"], Role::Restore, false);
            Recorder::new(dir.path(), operation, false).advance(Stage::Changing);
        }
        assert!(dir.path().join(OPEN_RESTORE).exists());
        assert_eq!(open_roles(dir.path()), []);
        let history: Vec<CommandRecord> = state_file::read(&dir.path().join(HISTORY)).unwrap().unwrap();
        assert_eq!((history.len(), history[0].operation.who.as_str()), (HISTORY_MAX, "1"));
    }
}
