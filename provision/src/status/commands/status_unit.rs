//! `provision status --describe-unit`: appends pending changes to the description of the server's unit, which is the
//! first line of `systemctl status`. Unlike the server's own status text, this works with a stopped or an older server.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::command::CommandError;
use crate::desired::{DesiredState, FileRole};
use crate::exit_code::Exit;
use crate::host::facts::recorded_state;
use crate::host::records::state::{Sha256Hex, State};
use crate::host::{HostError, RealHost, ServerBinary, systemd};
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::paths::{self, SERVER_UNIT};
use crate::setup::confirm::reload;

/// Separates the unit's own description from the notices.
const SEPARATOR: &str = " - PENDING: ";
/// Editors and dpkg replace a file in several steps.
const SETTLE_TIME: Duration = Duration::from_millis(200);
/// The paths that `holdfast-pending.path` watches.
const WATCHED: [&str; 3] = [paths::CONFIG_FILE, paths::CONFIG_LAYERS, paths::SERVER_BINARY];

pub(super) fn run(global: &GlobalArguments) -> Result<Exit, CommandError> {
    // A path unit misses the changes that happen while its service runs, and hashing the binaries can take seconds.
    let inputs = || {
        let server = systemd::main_pid(SERVER_UNIT).ok().flatten();
        (server, FileVersion::of_all(&WATCHED.map(Path::new)))
    };
    repeat_until_unchanged(inputs, || {
        std::thread::sleep(SETTLE_TIME);
        show(&notices(global))
    })?;
    Ok(Exit::Done)
}

/// Updates the description at once, because the operator looks at it right after a reload.
pub(crate) fn refresh() {
    // If this fails, the unit does it a moment later.
    let _ = show(&notices(&GlobalArguments::for_this_host(ConfigVersion::Applied)));
}

/// Runs `work` again whenever its `inputs` have changed while it ran.
fn repeat_until_unchanged<T: PartialEq>(
    inputs: impl Fn() -> T,
    mut work: impl FnMut() -> Result<(), HostError>,
) -> Result<(), HostError> {
    loop {
        let before = inputs();
        work()?;
        if inputs() == before {
            return Ok(());
        }
    }
}

/// Changes when a file is written or replaced.
#[derive(PartialEq)]
struct FileVersion {
    path: PathBuf,
    inode: u64,
    size: u64,
    change_time: (i64, i64),
}

impl FileVersion {
    /// The versions of those `paths` that exist, and of the entries of the directories among them.
    fn of_all(paths: &[&Path]) -> Vec<FileVersion> {
        let entries = paths.iter().flat_map(std::fs::read_dir).flatten().flatten();
        let mut all: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        all.extend(paths.iter().map(PathBuf::from));
        all.sort();
        all.into_iter().filter_map(FileVersion::of).collect()
    }

    fn of(path: PathBuf) -> Option<FileVersion> {
        let metadata = path.metadata().ok()?;
        Some(FileVersion {
            path,
            inode: metadata.ino(),
            size: metadata.size(),
            change_time: (metadata.ctime(), metadata.ctime_nsec()),
        })
    }
}

fn show(notices: &[String]) -> Result<(), HostError> {
    let query = systemd::control().args(["show", "--property=Description", "--value", SERVER_UNIT]);
    let shown = query.run()?.text();
    let wanted = describe(&shown, notices);
    if wanted != shown {
        systemd::control()
            .args(["set-property", "--runtime", SERVER_UNIT])
            .arg(format!("Description={wanted}"))
            .run()?;
    }
    Ok(())
}

fn describe(shown: &str, notices: &[String]) -> String {
    let (own, _) = shown.split_once(SEPARATOR).unwrap_or((shown, ""));
    if notices.is_empty() {
        own.to_owned()
    } else {
        format!("{own}{SEPARATOR}{}", notices.join("; "))
    }
}

fn notices(global: &GlobalArguments) -> Vec<String> {
    let mut notices = Vec::new();
    if let Some(installed) = ServerBinary::awaiting_upgrade().filter(|_| !ServerBinary::is_on_trial()) {
        notices.push(format!(
            "version {} is installed, but does not run yet (provision upgrade --rolling)",
            installed.version
        ));
    }
    match is_configuration_applied(global) {
        Ok(true) => {}
        Ok(false) => notices.push("provision.toml has changes that are not applied (see provision status)".to_owned()),
        Err(error) => {
            let key = reload::invalid_key(&error).map(|key| format!(" because of {key}"));
            notices.push(format!(
                "provision.toml cannot be applied{} (provision plan says why)",
                key.unwrap_or_default()
            ));
        }
    }
    notices
}

fn is_configuration_applied(global: &GlobalArguments) -> Result<bool, CommandError> {
    let mut configuration = configuration(&global.edited(), WhenMissing::Refuse)?;
    let host = RealHost::open(None)?;
    let state = recorded_state(&host)?;
    let desired = configuration.desired(&host)?;
    Ok(was_written(&desired, &state))
}

/// Whether the last run has written exactly the desired files. An edited comment of the configuration changes none.
fn was_written(desired: &DesiredState, state: &State) -> bool {
    let mut rendered = desired.files.iter().filter(|file| file.role != FileRole::Configuration);
    desired.files.len() == state.files.len()
        && rendered.all(|file| state.files.get(&file.path) == Some(&Sha256Hex::of(file.content.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::desired_for;

    #[test]
    fn notices_replace_earlier_ones_and_keep_the_description() {
        let first = describe("Our store", &["a".to_owned(), "b".to_owned()]);
        assert_eq!(first, "Our store - PENDING: a; b");
        assert_eq!(describe(&first, &["b".to_owned()]), "Our store - PENDING: b");
        assert_eq!(describe(&first, &[]), "Our store");
    }

    #[test]
    fn change_during_a_run_causes_another_run() {
        let dir = tempfile::tempdir().unwrap();
        let [binary, new, drop_ins] = ["binary", "new", "drop-ins"].map(|name| dir.path().join(name));
        let drop_in = drop_ins.join("a.toml");
        std::fs::write(&binary, "old").unwrap();
        std::fs::write(&new, "new").unwrap();
        let mut runs = 0;
        let work = || {
            runs += 1;
            match runs {
                1 => std::fs::rename(&new, &binary).unwrap(),
                2 => std::fs::create_dir(&drop_ins).unwrap(),
                3 => std::fs::write(&drop_in, "a").unwrap(),
                4 => std::fs::write(&drop_in, "ab").unwrap(),
                5 => std::fs::remove_file(&drop_in).unwrap(),
                _ => {}
            }
            Ok(())
        };
        repeat_until_unchanged(|| FileVersion::of_all(&[&binary, &drop_ins]), work).unwrap();
        assert_eq!(runs, 6);
    }

    #[test]
    fn changed_setting_is_pending_but_changed_comment_is_not() {
        let applied = desired_for("").files.into_iter();
        let state = State {
            files: applied
                .map(|file| (file.path, Sha256Hex::of(file.content.as_bytes())))
                .collect(),
            ..State::default()
        };
        assert!(was_written(&desired_for("# a comment"), &state));
        assert!(!was_written(&desired_for("storage.quota = \"3GiB\""), &state));
        assert!(!was_written(&desired_for("os_updates.enabled = true"), &state));
    }
}
