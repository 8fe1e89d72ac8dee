//! Access to systemd through its command line tools.

mod crashes;
pub(crate) mod dependents;
pub(crate) mod drop_in_origin;
pub(crate) mod journal;
mod report;
pub(crate) mod server_unit;
pub(crate) mod unit_files;

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use provision_base::subprocess::Subprocess;

use super::{HostError, Target, UnitAction, UnitFacts, file_error};
use crate::clock;

pub(crate) use crashes::recent_crashes;
pub(crate) use report::{UnitReport, last_lines, unit_reports};

/// This directory exists if the machine was booted with systemd.
const RUNNING_MARKER: &str = "/run/systemd/system";
/// The program that applies kernel settings. It is not in any PATH, so the full path is needed.
const SYSCTL_PROGRAM: &str = "/usr/lib/systemd/systemd-sysctl";

/// systemd writes this file when `holdfast-pending.service` changes the description of the server's unit.
const DESCRIPTION_DROP_IN: &str = "/run/systemd/system.control/holdfast.service.d/50-Description.conf";

/// Longer than `TimeoutStopSec` of the server's unit.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);

const STATE_PROPERTIES: &str = "--property=ActiveState,Result,ExecMainStatus,StatusText,NRestarts";
const UNIT_PROPERTIES: &str = "--property=Id,ActiveState,UnitFileState,NeedDaemonReload,MainPID";

pub(crate) fn is_running() -> bool {
    Path::new(RUNNING_MARKER).is_dir()
}

/// `systemctl` for the running system. To start or stop the server, use [`run_unit_action`], which handles its dependents.
pub(crate) fn control() -> Subprocess {
    systemctl(&Target::Live)
}

fn systemctl(target: &Target) -> Subprocess {
    with_root(Subprocess::new("systemctl").arg("--no-pager"), target)
}

/// Adds `--root` if the target is a directory tree.
fn with_root(child: Subprocess, target: &Target) -> Subprocess {
    match target {
        Target::Live => child,
        Target::Tree(root) => {
            let mut argument = std::ffi::OsString::from("--root=");
            argument.push(root);
            child.arg(argument)
        }
    }
}

pub(super) fn unit(target: &Target, name: &str) -> Result<UnitFacts, HostError> {
    match target {
        Target::Tree(_) if lacks_link(target, name) => Ok(UnitFacts::default()),
        Target::Tree(_) => {
            // The exit code is 1 for a disabled or missing unit.
            let finished = systemctl(target).arg("is-enabled").arg(name).run_unchecked()?;
            Ok(UnitFacts {
                enabled: finished.text() == "enabled",
                has_lost_file: has_lost_file(target, name),
                ..UnitFacts::default()
            })
        }
        Target::Live => Ok(parse_unit(split_units(&show(name, UNIT_PROPERTIES)?, &[name])?[0])),
    }
}

/// Whether no directory such as `multi-user.target.wants` has an entry for the unit; false if one cannot be read. Without
/// such an entry the unit cannot be enabled, so the plan for a new tree needs none of systemd's tools.
fn lacks_link(target: &Target, name: &str) -> bool {
    let is_absence = |error: std::io::Error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory);
    match std::fs::read_dir(target.path(crate::paths::UNIT_DIR)) {
        Ok(mut dirs) => dirs.all(|dir| {
            let link = dir.and_then(|dir| dir.path().join(name).symlink_metadata());
            link.is_err_and(is_absence)
        }),
        Err(error) => is_absence(error),
    }
}

/// Whether the unit still has its link, while its file is missing or empty.
fn has_lost_file(target: &Target, name: &str) -> bool {
    let is_lost = match target.path(crate::paths::UNIT_DIR).join(name).symlink_metadata() {
        Ok(metadata) => metadata.is_file() && metadata.len() == 0,
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    is_lost && !lacks_link(target, name)
}

/// Like [`unit()`], with a single request to a running systemd.
pub(super) fn units(target: &Target, names: &[&str]) -> Result<Vec<UnitFacts>, HostError> {
    if *target != Target::Live || names.is_empty() {
        return names.iter().map(|name| unit(target, name)).collect();
    }
    let shown = systemctl(target).args(["show", UNIT_PROPERTIES]).args(names).run()?;
    let shown = shown.stdout_text();
    Ok(split_units(&shown, names)?.into_iter().map(parse_unit).collect())
}

/// The properties of each unit, which an empty line separates. Even a unit that does not exist has a state, so output
/// without one must not pass for a stopped unit.
fn split_units<'a>(shown: &'a str, names: &[impl AsRef<str>]) -> Result<Vec<&'a str>, HostError> {
    let mut units = shown.split("\n\n");
    let mut next = |name: &str| match units.next() {
        Some(properties) if !property(properties, "ActiveState").is_empty() => Ok(properties),
        _ => Err(HostError::NotShown {
            origin: "systemctl".to_owned(),
            what: format!("the state of {name}"),
        }),
    };
    names.iter().map(|name| next(name.as_ref())).collect()
}

fn show(name: &str, properties: &str) -> Result<String, HostError> {
    let child = systemctl(&Target::Live).args(["show", properties, "--", name]);
    Ok(child.run()?.stdout_text())
}

/// The value of one property of a unit.
pub(crate) fn unit_property(name: &str, key: &str) -> Result<String, HostError> {
    Ok(property(&show(name, &format!("--property={key}"))?, key).to_owned())
}

/// The lines `KEY=VALUE` of these properties. A list such as `ExecStartPre` has a line for each entry.
pub(crate) fn unit_properties(name: &str, keys: &[&str]) -> Result<String, HostError> {
    show(name, &format!("--property={}", keys.join(",")))
}

/// A value in the output of `systemctl show`; empty if it is missing.
pub(crate) fn property<'a>(output: &'a str, key: &str) -> &'a str {
    let value = |line: &'a str| line.strip_prefix(key)?.strip_prefix('=');
    output.lines().find_map(value).unwrap_or_default()
}

/// The units in the value of a property. systemctl quotes names that contain a backslash.
pub(crate) fn unit_names(value: &str) -> Vec<String> {
    let unquote = |word: &str| word.trim_matches('"').replace("\\\\", "\\");
    value.split_whitespace().map(unquote).collect()
}

fn parse_unit(output: &str) -> UnitFacts {
    let value = |key| property(output, key);

    let name = value("Id");
    let is_ours = name.starts_with("holdfast");

    // systemd keeps the state until its next reload, so it does not notice a link that was deleted by hand.
    let has_lost_link = is_ours && lacks_link(&Target::Live, name);
    UnitFacts {
        enabled: value("UnitFileState") == "enabled" && !has_lost_link,
        has_lost_file: is_ours && has_lost_file(&Target::Live, name),
        active: matches!(value("ActiveState"), "active" | "activating" | "reloading"),
        ready: matches!(value("ActiveState"), "active" | "reloading"),
        needs_reload: value("NeedDaemonReload") == "yes",
        is_outdated: value("MainPID").parse().is_ok_and(has_replaced_executable),
    }
}

/// Whether the executable of a process was replaced or removed. Only root can tell for another user's process.
pub(crate) fn has_replaced_executable(process: u32) -> bool {
    let executable = std::fs::read_link(format!("/proc/{process}/exe"));
    executable.is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)"))
}

/// Runs an action on a unit. Enabling and disabling take effect at the next [`reload`]; one reload is enough for
/// several units.
pub(crate) fn run_unit_action(target: &Target, name: &str, action: UnitAction) -> Result<(), HostError> {
    let child = systemctl(target);
    let child = match action {
        // systemctl need not block: the caller waits for readiness itself, with a time limit and by checking the unit's
        // status.
        UnitAction::Start | UnitAction::Restart => child.arg("--no-block"),
        UnitAction::Enable | UnitAction::Disable => child.arg("--no-reload"),
        UnitAction::Stop => child,
    };
    if action == UnitAction::Start && *target == Target::Live {
        // A unit that failed too often does not start until its counter is reset.
        let _ = systemctl(target).arg("reset-failed").arg(name).run_unchecked()?;
    }

    let is_server = name == crate::paths::SERVER_UNIT && *target == Target::Live;
    if is_server && action == UnitAction::Stop {
        dependents::record_before_stop()?;
    }
    if is_server && matches!(action, UnitAction::Start | UnitAction::Restart) {
        load_unreported_drop_ins();
    }
    child.arg(action.verb()).arg(name).run()?;
    if is_server && action == UnitAction::Start {
        dependents::start_recorded()?;
    }

    // Until its old process has ended, a service would look stopped to the next plan.
    if !is_server && action == UnitAction::Restart && *target == Target::Live && name.ends_with(".service") {
        let has_stopped = || unit_state(name).as_deref() != Some("deactivating");
        clock::wait_for(STOP_TIMEOUT, || has_stopped().then_some(()));
    }
    Ok(())
}

/// Makes the server's next start use the drop-ins on disk, which are the ones that the plan has checked.
///
/// When the unit's description changes, systemd takes all its drop-ins for loaded. `NeedDaemonReload` then misses one
/// that the operator has edited before.
fn load_unreported_drop_ins() {
    if Path::new(DESCRIPTION_DROP_IN).exists() {
        // The caller may have stopped the server already, so a failure must not prevent the start.
        let _ = reload();
    }
}

/// Stops a unit that is about to start again. A plain stop would also stop the units that require it, and the start would
/// not bring them back.
pub(crate) fn stop_without_dependents(name: &str) -> Result<(), HostError> {
    // Units with `BindsTo=` stop all the same.
    if name == crate::paths::SERVER_UNIT {
        dependents::record_before_stop()?;
    }

    let arguments = ["stop", "--job-mode=ignore-requirements", name];
    let process = main_pid(name)?;
    let Err(error) = systemctl(&Target::Live).args(arguments).run() else {
        return Ok(());
    };
    // A dependent that restarts in the meantime cancels the job, but the process that got the signal still ends.
    let has_ended = || main_pid(name).ok().filter(|now| process.is_some() && *now != process);
    clock::wait_for(STOP_TIMEOUT, has_ended).map(drop).ok_or(error.into())
}

pub(crate) fn reload() -> Result<(), HostError> {
    systemctl(&Target::Live).arg("daemon-reload").run()?;
    Ok(())
}

/// Creates the accounts that a sysusers.d file declares. Only the file name is passed to systemd-sysusers, which looks
/// it up in the target's sysusers.d directories. A full path would be opened outside the target's tree.
pub(super) fn create_accounts(target: &Target, sysusers_file: &str) -> Result<(), HostError> {
    let name = sysusers_file.rsplit('/').next().unwrap_or(sysusers_file);
    let child = with_root(Subprocess::new("systemd-sysusers"), target);
    child.arg(name).run()?;
    Ok(())
}

pub(super) fn set_kernel_settings(sysctl_file: &str) -> Result<(), HostError> {
    Subprocess::new(SYSCTL_PROGRAM).arg(sysctl_file).run()?;
    Ok(())
}

/// Verifies the units together, in a temporary directory.
pub(super) fn verify(dir: &Path, units: &[(String, String)]) -> Result<(), HostError> {
    // An interrupted run may have left the directory behind. If the removal fails, the next call reports an error.
    let _ = std::fs::remove_dir_all(dir);
    std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
    let result = analyze_units(dir, units);
    // Errors are ignored: the directory is under /run, so the next boot deletes it anyway.
    let _ = std::fs::remove_dir_all(dir);
    result
}

/// Makes verification ignore errors in the units that our units depend on. systemd before 250 lacks this option.
const NO_RECURSIVE_ERRORS: &str = "--recursive-errors=no";

fn analyze_units(dir: &Path, units: &[(String, String)]) -> Result<(), HostError> {
    match analyze_units_with(&["verify", "--man=no", NO_RECURSIVE_ERRORS], dir, units) {
        Err(HostError::UnitsRejected(message)) if message.contains("--recursive-errors") => {
            analyze_units_with(&["verify", "--man=no"], dir, units)
        }
        result => result,
    }
}

fn analyze_units_with(arguments: &[&str], dir: &Path, units: &[(String, String)]) -> Result<(), HostError> {
    let mut child = Subprocess::new("systemd-analyze").args(arguments);
    for (name, content) in units {
        let path = dir.join(name);
        std::fs::write(&path, content).map_err(file_error("write", path.display()))?;
        child = child.arg(path);
    }
    let finished = child.run_unchecked()?;
    if finished.status.success() {
        Ok(())
    } else {
        Err(HostError::UnitsRejected(finished.message()))
    }
}

/// The state of the server's unit: state, result, exit code and status text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServerState {
    pub(crate) active_state: String,
    pub(super) result: String,
    pub(super) exit_code: Option<i32>,
    pub(super) status_text: String,
    /// How often systemd has restarted the unit after a failure.
    pub(super) restarts: u32,
}

/// Follows the states of a starting unit. With `Restart=`, a unit that crashes at every start may never be `failed`.
#[derive(Default)]
pub(super) struct StartWatch {
    /// The lowest count of restarts so far; a manual start resets systemd's counter.
    restarts: Option<u32>,
}

impl StartWatch {
    /// Whether the unit has failed for good, or is in a crash loop.
    pub(super) fn has_failed(&mut self, state: &ServerState) -> bool {
        let before = self.restarts.unwrap_or(u32::MAX).min(state.restarts);
        self.restarts = Some(before);
        // The first failure may be that of the previous process. One after a further start is a crash loop.
        state.active_state == "failed" || (state.restarts > before && describe_failure(state).is_some())
    }
}

pub(crate) fn server_state(name: &str) -> Result<ServerState, HostError> {
    Ok(parse_state(&show(name, STATE_PROPERTIES)?))
}

fn parse_state(output: &str) -> ServerState {
    let value = |key| property(output, key).to_owned();
    ServerState {
        active_state: value("ActiveState"),
        result: value("Result"),
        exit_code: value("ExecMainStatus").parse().ok(),
        status_text: value("StatusText"),
        restarts: value("NRestarts").parse().unwrap_or(0),
    }
}

/// The `ActiveState` of a unit; `None` if systemd does not report it.
pub(crate) fn unit_state(name: &str) -> Option<String> {
    Some(server_state(name).ok()?.active_state)
}

/// The word of `systemctl is-system-running`.
pub(crate) fn system_state() -> Option<String> {
    let result = control().arg("is-system-running").run_unchecked().ok()?;
    Some(result.stdout_text().trim().to_owned())
}

/// The damage that has stopped the server. The server leaves it in the status text of its unit.
pub(crate) fn server_damage() -> Option<String> {
    let state = server_state(crate::paths::SERVER_UNIT).ok()?;
    state.stopped_by("damaged: ")
}

impl ServerState {
    /// The rest of the status text of a failed server, if it begins with `prefix`.
    fn stopped_by(&self, prefix: &str) -> Option<String> {
        let reason = self.status_text.strip_prefix(prefix)?;
        (self.active_state == "failed").then(|| reason.to_owned())
    }
}

/// Describes how a unit failed; `None` if it did not fail. A unit that is already restarting after a failure also
/// counts as failed.
pub(super) fn describe_failure(state: &ServerState) -> Option<String> {
    let word = match (state.active_state.as_str(), state.result.as_str()) {
        (_, "" | "success") => return None,
        ("failed", _) => "failed",
        ("activating", _) => "restarting after a failure",
        _ => return None,
    };
    let code = state.exit_code.unwrap_or_default();
    let why = match (state.result.as_str(), code) {
        ("signal" | "core-dump", _) => format!("killed by signal {code}"),
        ("exit-code" | "start-limit-hit", 1..) => format!("exit code {code}"),
        (result, _) => result.to_owned(),
    };
    Some(format!("{word} ({why})"))
}

/// The file whose modification time is the last run of a timer with `Persistent=`.
pub(crate) fn stamp_path(timer: &str) -> String {
    format!("/var/lib/systemd/timers/stamp-{timer}")
}

/// Restarts a running timer, so that it reads its stamp again. Unlike [`run_unit_action`], it waits.
pub(super) fn restart_timer(name: &str) -> Result<(), HostError> {
    control().args(["try-restart", name]).run()?;
    Ok(())
}

/// Whether systemd has yet to start or restart one of our timers.
pub(crate) fn has_timer_jobs() -> Result<bool, HostError> {
    let jobs = systemctl(&Target::Live).args(["list-jobs", "--no-legend", "--plain", "holdfast-*.timer"]);
    Ok(jobs.run()?.stdout_text().contains(".timer"))
}

/// Units that a starting unit waits for.
pub(super) fn blocking_units(name: &str) -> Result<Vec<String>, HostError> {
    let finished = systemctl(&Target::Live)
        .args(["list-jobs", "--no-legend", "--plain", "--before", name])
        .run()?;
    Ok(parse_blocking_units(&finished.stdout_text()))
}

fn parse_blocking_units(output: &str) -> Vec<String> {
    let awaited = |line: &str| {
        let (_, job) = line.split_once("waiting for job ")?;
        let (_, unit) = job.split_once('(')?;
        Some(unit.split_once("/start)")?.0.to_owned())
    };
    output.lines().filter_map(awaited).collect()
}

/// The main process of a running unit.
pub(crate) fn main_pid(name: &str) -> Result<Option<u32>, HostError> {
    let child = systemctl(&Target::Live).args(["show", "--property=MainPID", "--value"]);
    let stdout = child.arg(name).run()?.stdout_text();
    // systemd reports PID 0 if there is no main process.
    Ok(stdout.trim().parse().ok().filter(|process| *process != 0))
}

/// The last lines that a unit wrote to the journal; empty without a journal.
pub(super) fn journal_tail(name: &str) -> String {
    let child = Subprocess::new("journalctl").args(["--no-pager", "-o", "cat", "-n", "10", "-u"]);
    child
        .arg(name)
        .run()
        .map(|finished| finished.text())
        .unwrap_or_default()
}

/// Whether one of our units has started this command. They say so in a variable, because an earlier release, which may
/// be installed again, would refuse an unknown flag.
pub(crate) fn is_run_by_unit() -> bool {
    std::env::var_os("PROVISION_SCHEDULED").is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn activating_unit_is_active_and_failed_unit_is_not() {
        let read = |state: &str| {
            parse_unit(&format!(
                "ActiveState={state}\nUnitFileState=enabled\nNeedDaemonReload=no\n"
            ))
        };
        assert!(read("activating").active && read("active").active);
        assert!(!read("failed").active && !read("inactive").active);
        assert!(read("failed").enabled && !read("failed").needs_reload);
        assert_eq!(
            parse_unit("UnitFileState=\nActiveState=inactive\n"),
            UnitFacts::default()
        );
    }

    #[test]
    fn file_counts_as_lost_only_while_the_link_remains() {
        let root = tempfile::tempdir().expect("temporary directory");
        let target = Target::Tree(root.path().to_owned());
        let name = "holdfast-backup.timer";
        let file = target.path(crate::paths::UNIT_DIR).join(name);
        let wants = file.with_file_name("timers.target.wants");
        std::fs::create_dir_all(&wants).expect("directories");
        assert!(!has_lost_file(&target, name), "disabled");

        std::os::unix::fs::symlink(&file, wants.join(name)).expect("link");
        assert!(has_lost_file(&target, name), "deleted");
        std::fs::write(&file, "").expect("write");
        assert!(has_lost_file(&target, name), "truncated");
        std::fs::write(&file, "[Timer]\n").expect("write");
        assert!(!has_lost_file(&target, name), "intact");

        std::fs::remove_file(&file).expect("remove");
        std::os::unix::fs::symlink("/dev/null", &file).expect("link");
        assert!(!has_lost_file(&target, name), "masked");
    }

    #[test]
    fn unit_is_outdated_once_its_executable_is_replaced() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("cat");
        // Another process writes the file, so that no forked test thread holds it open.
        let install = || {
            Subprocess::new("install")
                .arg("/bin/cat")
                .arg(&path)
                .run()
                .expect("a copy")
        };
        install();
        let mut command = std::process::Command::new(&path);
        let mut child = command.stdin(std::process::Stdio::piped()).spawn().expect("cat runs");
        let properties = format!("MainPID={}\n", child.id());
        assert!(!parse_unit(&properties).is_outdated);
        install();
        assert!(parse_unit(&properties).is_outdated);
        assert!(!parse_unit("MainPID=0\n").is_outdated);
        child.wait().expect("cat exits at the end of its input");
    }

    #[test]
    fn failed_unit_reports_exit_reason() {
        let how = |active_state: &str, result: &str, exit_code| {
            describe_failure(&ServerState {
                restarts: 0,
                active_state: active_state.to_owned(),
                result: result.to_owned(),
                exit_code,
                status_text: String::new(),
            })
        };
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(how("active", "success", Some(0)), None);
        assert_eq!(how("inactive", "success", Some(0)), None);
        assert_eq!(how("activating", "success", None), None);
        assert_eq!(how("failed", "exit-code", Some(3)), some("failed (exit code 3)"));
        assert_eq!(
            how("activating", "exit-code", Some(1)),
            some("restarting after a failure (exit code 1)")
        );
        assert_eq!(how("failed", "signal", Some(9)), some("failed (killed by signal 9)"));
        assert_eq!(how("failed", "timeout", Some(0)), some("failed (timeout)"));
    }

    #[test]
    fn blocking_units_are_parsed_from_job_list() {
        let jobs = "134 holdfast.service                   start waiting\n\
            `-  \twaiting for job 184 (mid.target/start)   -     -\n\
            `-  \twaiting for job 185 (slow.service/start) -     -\n";
        assert_eq!(parse_blocking_units(jobs), ["mid.target", "slow.service"]);
        assert_eq!(parse_blocking_units(""), [""; 0]);
    }

    #[test]
    fn crash_loop_is_a_failure_after_a_further_start() {
        let first_failure = |states: &[(&str, &str, u32)]| {
            let mut watch = StartWatch::default();
            states.iter().position(|&(active_state, result, restarts)| {
                watch.has_failed(&ServerState {
                    active_state: active_state.to_owned(),
                    result: result.to_owned(),
                    restarts,
                    ..ServerState::default()
                })
            })
        };
        let starting = |restarts| ("activating", "success", restarts);
        let crashed = |restarts| ("activating", "exit-code", restarts);
        assert_eq!(
            first_failure(&[starting(0), crashed(0), starting(1), crashed(1)]),
            Some(3)
        );
        // The previous process was in a crash loop, and the new one only starts slowly.
        assert_eq!(first_failure(&[crashed(7), crashed(7), starting(8), starting(8)]), None);
        // A manual restart has reset the counter.
        assert_eq!(first_failure(&[crashed(7), starting(0), crashed(1)]), Some(2));
        assert_eq!(first_failure(&[("failed", "exit-code", 0)]), Some(0));
    }
}
