//! Derives the steps from the desired state and the facts about the target.

use std::collections::BTreeMap;
use std::time::Duration;

use super::changes::Changes;
use super::compare::{Conflict, ConflictKind, Standing, compare, fits};
use super::step::{Phase, Reason, Step};
use crate::facts::{Facts, unit_name};
use crate::host::{Entry, UnitAction};
use crate::member::Address;
use crate::paths::SERVER_UNIT;
use crate::pki::Wanted;
use crate::render::{Desired, DesiredFile, DesiredUnit, FileRole};
use crate::state::Sha256Hex;

/// Timeout for a started server to respond. Replaying a long log takes minutes on a slow disk.
const SERVING_LIMIT: Duration = Duration::from_secs(300);

/// The goal of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// All files are in place. A running server is restarted if necessary; a stopped one stays stopped.
    InPlace,
    /// In addition the server responds, and the timers are active.
    Serving,
}

/// Options of a run.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Options {
    pub(crate) goal: Goal,
    pub(crate) overwrite_drift: bool,
    /// The client URL at which a started server must respond.
    pub(crate) client: Address,
    /// Certificates that the server needs and the host lacks.
    pub(crate) certificates: Option<Wanted>,
}

/// The steps of a run.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Plan {
    pub(crate) steps: Vec<Step>,
    /// Files in conflict; while there are any, no step is executed.
    pub(crate) conflicts: Vec<Conflict>,
    /// The changes of existing files, by path.
    pub(crate) changes: BTreeMap<String, Changes>,
    /// The hash of all files that the server reads at startup.
    pub(crate) server_inputs: Sha256Hex,
    /// An earlier run was interrupted; these steps complete its work.
    pub(crate) resumes: bool,
}

impl Plan {
    /// Whether the plan starts the stopped server.
    pub(crate) fn starts_server(&self) -> bool {
        self.does_to_server(UnitAction::Start)
    }

    /// Whether the plan restarts the running server.
    pub(crate) fn restarts_server(&self) -> bool {
        self.does_to_server(UnitAction::Restart)
    }

    fn does_to_server(&self, wanted: UnitAction) -> bool {
        self.steps.iter().any(|step| {
            matches!(step, Step::ActOnUnit { unit, action, .. } if unit == SERVER_UNIT && *action == wanted)
        })
    }

    /// Whether there is nothing to do.
    pub(crate) fn is_idle(&self) -> bool {
        self.steps.is_empty() && self.conflicts.is_empty()
    }
}

/// The steps from the current to the desired state of the target, in the order of execution.
pub(crate) fn plan(desired: &Desired, facts: &Facts, options: &Options) -> Plan {
    let mut making = Making {
        facts,
        options,
        steps: Vec::new(),
        conflicts: Vec::new(),
        changes: BTreeMap::new(),
    };
    making.accounts(desired);
    making.folders(desired);
    making.data(desired);
    making.files(desired);
    making.pieces(desired);
    making.certificates();
    making.unit_files(desired);
    making.start_server(desired);
    making.timers(desired);
    making.verification();
    Plan {
        steps: making.steps,
        conflicts: making.conflicts,
        changes: making.changes,
        server_inputs: server_inputs(desired),
        resumes: facts.state.unfinished.is_some(),
    }
}

struct Making<'a> {
    facts: &'a Facts,
    options: &'a Options,
    steps: Vec<Step>,
    conflicts: Vec<Conflict>,
    changes: BTreeMap<String, Changes>,
}

impl Making<'_> {
    fn accounts(&mut self, desired: &Desired) {
        for file in desired
            .files
            .iter()
            .filter(|file| file.role == FileRole::Accounts)
        {
            self.file(file);
        }
        if self.facts.service_ids.is_none() {
            self.steps.push(Step::CreateAccounts);
        }
    }

    fn folders(&mut self, desired: &Desired) {
        for folder in &desired.folders {
            match self
                .facts
                .entries
                .get(&folder.path)
                .unwrap_or(&Entry::Missing)
            {
                Entry::Missing => self.steps.push(Step::MakeFolder {
                    path: folder.path.clone(),
                    access: folder.access,
                }),
                Entry::Folder { held } => {
                    if !fits(*held, folder.access, self.facts) {
                        self.steps.push(Step::SetAccess {
                            phase: Phase::Folders,
                            path: folder.path.clone(),
                            access: folder.access,
                        });
                    }
                }
                Entry::File { .. } => self.not_a_folder(&folder.path, "a file"),
                Entry::Other { kind } => self.not_a_folder(&folder.path, kind),
            }
        }
    }

    fn data(&mut self, desired: &Desired) {
        if let Some(old) = &self.facts.data_left_in {
            self.conflicts.push(Conflict {
                path: desired.data_dir.clone(),
                kind: ConflictKind::WithoutData(old.clone()),
            });
        }
    }

    fn not_a_folder(&mut self, path: &str, kind: &str) {
        let kind = ConflictKind::NotAFile(format!("{kind}, but a folder is needed"));
        self.conflicts.push(Conflict {
            path: path.to_owned(),
            kind,
        });
    }

    fn files(&mut self, desired: &Desired) {
        for file in &desired.files {
            match file.role {
                FileRole::Accounts | FileRole::Unit { .. } => {}
                FileRole::KernelSettings => {
                    self.file(file);
                    let unfinished = self.facts.state.unfinished.as_ref();
                    let is_cut_off =
                        unfinished.is_some_and(|run| run.files.contains_key(&file.path));
                    let writes = self.writes(|role| role == FileRole::KernelSettings);
                    if self.facts.is_live() && (writes || is_cut_off) {
                        self.steps.push(Step::SetKernelSettings);
                    }
                }
                FileRole::Configuration
                | FileRole::ServerInput
                | FileRole::FirstStart
                | FileRole::NextBoot
                | FileRole::HandedOut => {
                    self.file(file);
                }
            }
        }
    }

    fn pieces(&mut self, desired: &Desired) {
        for piece in &desired.pieces {
            let held = match self.facts.entries.get(&piece.path) {
                Some(Entry::File { held, .. } | Entry::Folder { held }) => *held,
                // The target of a link is not ours.
                _ => continue,
            };
            if !fits(held, piece.access, self.facts) {
                self.steps.push(Step::SetAccess {
                    phase: Phase::Files,
                    path: piece.path.clone(),
                    access: piece.access,
                });
            }
        }
    }

    /// Only on a live host: a tree may become many hosts, and each needs its own certificates.
    fn certificates(&mut self) {
        if let Some(wanted) = &self.options.certificates
            && self.facts.is_live()
        {
            self.steps.push(Step::MakeCertificates(wanted.clone()));
        }
    }

    fn unit_files(&mut self, desired: &Desired) {
        let mut removed = self.removals(desired);
        let is_unit = |role| matches!(role, FileRole::Unit { .. });
        for file in desired.files.iter().filter(|file| is_unit(file.role)) {
            self.file(file);
        }
        self.steps.append(&mut removed);
        for unit in &desired.units {
            self.enablement(unit);
        }
        let changed = self.writes(is_unit)
            || self.steps.iter().any(|step| match step {
                Step::RemoveFile { .. } => true,
                Step::ActOnUnit { action, .. } => action.is_enablement(),
                _ => false,
            });
        let stale = self.facts.units.values().any(|unit| unit.needs_reload);
        if self.facts.is_live() && (changed || stale) {
            self.steps.push(Step::ReloadManager);
        }
    }

    /// Removes files of an earlier version or configuration that are no longer needed.
    fn removals(&mut self, desired: &Desired) -> Vec<Step> {
        let mut steps = Vec::new();
        for path in self.facts.state.files.keys() {
            if desired.files.iter().any(|file| file.path == *path) {
                continue;
            }
            match self.facts.entries.get(path) {
                Some(Entry::File { content, .. }) => {
                    let ours = self.facts.state.wrote(path, &Sha256Hex::of(content));
                    if !ours && !self.options.overwrite_drift {
                        let kind = ConflictKind::Drifted;
                        self.conflicts.push(Conflict {
                            path: path.clone(),
                            kind,
                        });
                        continue;
                    }
                }
                _ => continue,
            }
            if let Some(name) = unit_name(path) {
                let unit = self.facts.unit(name);
                let mut act = |action| {
                    let unit = name.to_owned();
                    steps.push(Step::ActOnUnit {
                        phase: Phase::Units,
                        unit,
                        action,
                    });
                };
                if unit.active {
                    act(UnitAction::Stop);
                }
                if unit.enabled {
                    act(UnitAction::Disable);
                }
            }
            steps.push(Step::RemoveFile { path: path.clone() });
        }
        steps
    }

    fn start_server(&mut self, desired: &Desired) {
        if !self.facts.is_live() {
            return;
        }
        let active = self.facts.unit(SERVER_UNIT).active;
        let inputs = server_inputs(desired);
        let started_with = self.facts.state.server_started_with.as_ref();
        let stale = self.writes(is_server_input)
            || started_with.is_some_and(|started_with| *started_with != inputs);
        let action = match (active, self.options.goal) {
            (true, _) if stale => UnitAction::Restart,
            (false, Goal::Serving) => UnitAction::Start,
            _ => return,
        };
        let unit = SERVER_UNIT.to_owned();
        self.steps.push(Step::ActOnUnit {
            phase: Phase::Start,
            unit,
            action,
        });
        self.steps.push(Step::WaitUntilServing {
            client: self.options.client.clone(),
            limit: SERVING_LIMIT,
        });
    }

    fn timers(&mut self, desired: &Desired) {
        let running = self.facts.unit(SERVER_UNIT).active || self.options.goal == Goal::Serving;
        for unit in desired.units.iter().filter(|unit| unit.name != SERVER_UNIT) {
            if !unit.stays() {
                continue;
            }
            let active = self.facts.unit(unit.name).active;
            let action = match (unit.enabled, active) {
                (true, false) if running && self.facts.is_live() => UnitAction::Start,
                // Its schedule may have changed; a timer applies that only when it is restarted.
                (true, true) if self.writes_unit(unit.name) => UnitAction::Restart,
                (false, true) => UnitAction::Stop,
                _ => continue,
            };
            let unit = unit.name.to_owned();
            self.steps.push(Step::ActOnUnit {
                phase: Phase::Timers,
                unit,
                action,
            });
        }
    }

    fn enablement(&mut self, unit: &DesiredUnit) {
        let action = match (unit.enabled, self.facts.unit(unit.name).enabled) {
            (true, false) => UnitAction::Enable,
            (false, true) => UnitAction::Disable,
            _ => return,
        };
        self.steps.push(Step::ActOnUnit {
            phase: Phase::Units,
            unit: unit.name.to_owned(),
            action,
        });
    }

    /// Verifies changed units before all other steps, so that a rejected unit leaves the host unchanged.
    fn verification(&mut self) {
        if !self.facts.is_live() || !self.writes(|role| matches!(role, FileRole::Unit { .. })) {
            return;
        }
        let unit = |step: &Step| match step {
            Step::WriteFile { file, .. } => {
                unit_name(&file.path).map(|name| (name.to_owned(), file.content.clone()))
            }
            _ => None,
        };
        let units = self.steps.iter().filter_map(unit).collect();
        self.steps.insert(0, Step::VerifyUnits { units });
    }

    fn file(&mut self, file: &DesiredFile) {
        let standing = compare(file, self.facts);
        if let Some(Entry::File { content, .. }) = self.facts.entries.get(&file.path)
            && !matches!(standing, Standing::InSync | Standing::WrongAccess)
        {
            let changes = Changes::between(content, &file.content);
            self.changes.insert(file.path.clone(), changes);
        }
        let reason = match standing {
            Standing::InSync => return,
            Standing::WrongAccess => {
                self.steps.push(Step::SetAccess {
                    phase: Phase::of_file(file.role),
                    path: file.path.clone(),
                    access: file.access,
                });
                return;
            }
            Standing::Missing => Reason::Missing,
            Standing::Pending => Reason::Changed,
            Standing::Conflict(ConflictKind::Drifted | ConflictKind::Foreign)
                if self.options.overwrite_drift =>
            {
                Reason::Overwrite
            }
            Standing::Conflict(kind) => {
                self.conflicts.push(Conflict {
                    path: file.path.clone(),
                    kind,
                });
                return;
            }
        };
        self.steps.push(Step::WriteFile {
            file: file.clone(),
            reason,
        });
    }

    fn writes(&self, role: impl Fn(FileRole) -> bool) -> bool {
        self.steps
            .iter()
            .any(|step| matches!(step, Step::WriteFile { file, .. } if role(file.role)))
    }

    fn writes_unit(&self, name: &str) -> bool {
        let is = |path: &str| unit_name(path) == Some(name);
        self.steps
            .iter()
            .any(|step| matches!(step, Step::WriteFile { file, .. } if is(&file.path)))
    }
}

fn is_server_input(role: FileRole) -> bool {
    matches!(
        role,
        FileRole::ServerInput | FileRole::Unit { server: true }
    )
}

fn server_inputs(desired: &Desired) -> Sha256Hex {
    let mut bytes = Vec::new();
    for file in desired
        .files
        .iter()
        .filter(|file| is_server_input(file.role))
    {
        bytes.extend_from_slice(file.path.as_bytes());
        bytes.push(0);
        bytes.extend_from_slice(file.content.as_bytes());
        bytes.push(0);
    }
    Sha256Hex::of(&bytes)
}
