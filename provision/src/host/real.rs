//! Operations on the running machine, or on a root file system in a directory, such as an image that is being built.

use std::io::{ErrorKind, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::files::replace::{self, Ownership};
use super::{
    Entry, FileAttributes, Host, HostError, IssueCertificates, ServiceIds, Target, UnitAction, UnitFacts, file_error,
    systemd,
};
use crate::client::{self, MemberAddress, ProbeResult};
use crate::clock;
use crate::desired::{Access, Account};
use crate::host::records::{commands, deployed};
use crate::output::Output;
use crate::paths::{self, SERVER_UNIT};

/// The size limit for files whose content is compared. The provisioner's own files are only a few KiB.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// The directory in which units are verified before they are installed.
const VERIFY_DIR: &str = "/run/provision/verify";
/// Progress is reported only if the server takes longer than this to start.
const QUIET_START: Duration = Duration::from_secs(2);
/// How long to wait for a response from another member. A running member responds immediately.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// Polling interval for a starting server.
const SERVING_POLL: Duration = Duration::from_millis(200);

/// A live machine, or a directory tree.
#[derive(Debug)]
pub(crate) struct RealHost {
    target: Target,
    is_root: bool,
    /// Where to report the progress of a starting server, and the addresses of the other members that the server needs.
    progress: Option<(Output, Vec<MemberAddress>)>,
    /// The PID of the server process that a restart replaces. The old process keeps responding until it is replaced.
    replaced_pid: Option<u32>,
}

impl RealHost {
    /// Opens the machine that we run on, or the tree at `root`.
    ///
    /// # Errors
    /// When the tree is not a directory, or a live machine was not booted with systemd.
    pub(crate) fn open(root: Option<&Path>) -> Result<RealHost, HostError> {
        let is_root = nix::unistd::geteuid().is_root();
        let target = match root {
            None if !systemd::is_running() => return Err(HostError::NoSystemd),
            None => Target::Live,
            Some(root) => {
                let root = root
                    .canonicalize()
                    .map_err(file_error("open the tree", root.display()))?;
                std::fs::read_dir(&root).map_err(file_error("open the tree", root.display()))?;
                Target::Tree(root)
            }
        };
        Ok(RealHost {
            target,
            is_root,
            progress: None,
            replaced_pid: None,
        })
    }

    /// Enables progress messages for a slow start, including how many of the other members are reachable.
    pub(crate) fn enable_progress(&mut self, output: &Output, others: Vec<MemberAddress>) {
        self.progress = Some((output.clone(), others));
    }

    fn show_waiting(&self, state: &systemd::ServerState, shown: &mut String) {
        let Some((output, others)) = &self.progress else {
            return;
        };
        let reachable = others
            .iter()
            .map(|peer| client::probe_peer(peer, PROBE_TIMEOUT))
            .filter(|probe| matches!(probe, ProbeResult::Ready(_) | ProbeResult::Member { .. }))
            .count();
        let mut text = format!("{SERVER_UNIT} is not serving yet{}", status_suffix(&state.status_text));
        if state.active_state == "inactive"
            && let Ok(first) = systemd::blocking_units(SERVER_UNIT)
            && !first.is_empty()
        {
            text = format!("systemd starts {} before {SERVER_UNIT}", first.join(", "));
        }
        if !others.is_empty() {
            let members = others.len() + 1;
            text.push_str(&format!("; {} of {members} members are reachable", reachable + 1));
        }
        if text != *shown {
            output.progress(&text);
            *shown = text;
        }
    }

    /// Translates a path on the target into a path on this machine.
    ///
    /// In a tree, a parent directory may be a link. A link that leads out of the tree is rejected, because writing
    /// there would change the machine that builds the image.
    fn locate(&self, path: &str) -> Result<PathBuf, HostError> {
        let Target::Tree(root) = &self.target else {
            return Ok(PathBuf::from(path));
        };
        let full = root.join(path.trim_start_matches('/'));
        let leaves_tree = || HostError::LeavesTree {
            path: path.to_owned(),
            root: root.display().to_string(),
        };
        for dir in full.ancestors().skip(1) {
            match dir.canonicalize() {
                Ok(real) if real.starts_with(root) => break,
                Ok(_) => return Err(leaves_tree()),
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    // A write would follow a dangling link, so the link is rejected instead of being treated as a
                    // missing directory.
                    if dir.is_symlink() {
                        return Err(leaves_tree());
                    }
                }
                Err(error) => return Err(file_error("access", dir.display())(error)),
            }
        }
        Ok(full)
    }

    fn ownership(&self, access: Access) -> Result<Ownership, HostError> {
        if !self.can_set_owners() {
            return Ok(Ownership::current_user(access.mode));
        }
        let needs_service = [access.owner, access.group].contains(&Account::Service);
        let service = if needs_service {
            Some(
                self.service_ids()?
                    .ok_or(HostError::NoServiceAccount(paths::SERVICE_ACCOUNT))?,
            )
        } else {
            None
        };
        let id = |account, of: fn(ServiceIds) -> u32| match account {
            Account::Root => 0,
            Account::Service => service.map_or(0, of),
        };
        let user = id(access.owner, |ids| ids.user);
        let group = id(access.group, |ids| ids.group);
        Ok(Ownership {
            ids: Some((user, group)),
            mode: access.mode,
        })
    }
}

impl Host for RealHost {
    fn target(&self) -> &Target {
        &self.target
    }

    fn entry(&self, path: &str) -> Result<Entry, HostError> {
        let full = self.locate(path)?;
        let metadata = match std::fs::symlink_metadata(&full) {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(Entry::Missing);
            }
            Err(error) => return Err(file_error("access", full.display())(error)),
        };
        let attributes = FileAttributes {
            user: metadata.uid(),
            group: metadata.gid(),
            mode: metadata.mode() & 0o7777,
        };
        let kind = metadata.file_type();
        if kind.is_dir() {
            return Ok(Entry::Dir { attributes });
        }
        if kind.is_file() {
            return Ok(Entry::File {
                content: read_bounded(&full)?,
                attributes,
            });
        }
        let kind = if kind.is_symlink() {
            let to = std::fs::read_link(&full).map_err(file_error("read", full.display()))?;
            format!("a symbolic link to {}", to.display())
        } else if kind.is_socket() {
            "a socket".to_owned()
        } else {
            "a device or pipe".to_owned()
        };
        Ok(Entry::Other { kind })
    }

    fn service_ids(&self) -> Result<Option<ServiceIds>, HostError> {
        let user = self.id_in("/etc/passwd")?;
        let group = self.id_in("/etc/group")?;
        Ok(user.zip(group).map(|(user, group)| ServiceIds { user, group }))
    }

    fn unit(&self, name: &str) -> Result<UnitFacts, HostError> {
        systemd::unit(&self.target, name)
    }

    fn units(&self, names: &[&str]) -> Result<Vec<UnitFacts>, HostError> {
        systemd::units(&self.target, names)
    }

    fn can_set_owners(&self) -> bool {
        // A live machine always returns true: if the user is unprivileged, the first privileged operation fails with a
        // clear error.
        self.is_root || self.target == Target::Live
    }

    fn replace_file(&mut self, path: &str, content: &[u8], access: Access) -> Result<(), HostError> {
        commands::note_change();
        replace::replace_file(&self.locate(path)?, content, self.ownership(access)?)
    }

    fn make_certificates(&mut self, _: &str, make: IssueCertificates<'_>) -> Result<(), HostError> {
        make().map_err(HostError::Other)
    }

    fn remove_file(&mut self, path: &str) -> Result<(), HostError> {
        commands::note_change();
        let full = self.locate(path)?;
        std::fs::remove_file(&full).map_err(file_error("remove", full.display()))?;
        replace::sync_parent(&full)
    }

    fn make_dir(&mut self, path: &str, access: Access) -> Result<(), HostError> {
        let full = self.locate(path)?;
        match std::fs::create_dir(&full) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                return Err(file_error("create", full.display())(error));
            }
            _ => {}
        }
        replace::set_ownership(&full, self.ownership(access)?)?;
        replace::sync_parent(&full)
    }

    fn remove_empty_dir(&mut self, path: &str) -> Result<(), HostError> {
        let full = self.locate(path)?;
        let ignored = [ErrorKind::NotFound, ErrorKind::DirectoryNotEmpty];
        match std::fs::remove_dir(&full) {
            Err(error) if ignored.contains(&error.kind()) => Ok(()),
            removed => removed.map_err(file_error("remove", full.display())),
        }
    }

    fn set_access(&mut self, path: &str, access: Access) -> Result<(), HostError> {
        replace::set_ownership(&self.locate(path)?, self.ownership(access)?)
    }

    fn restore_attributes(&mut self, path: &str, attributes: FileAttributes) -> Result<(), HostError> {
        let ids = self.can_set_owners().then_some((attributes.user, attributes.group));
        let mode = attributes.mode;
        replace::set_ownership(&self.locate(path)?, Ownership { ids, mode })
    }

    fn create_accounts(&mut self, sysusers_file: &str) -> Result<(), HostError> {
        systemd::create_accounts(&self.target, sysusers_file)
    }

    fn verify_units(&mut self, units: &[(String, String)]) -> Result<(), HostError> {
        systemd::verify(Path::new(VERIFY_DIR), units)
    }

    fn reload_manager(&mut self) -> Result<(), HostError> {
        systemd::reload()
    }

    fn act_on_unit(&mut self, name: &str, action: UnitAction) -> Result<(), HostError> {
        commands::note_change();
        if action == UnitAction::Restart && name == SERVER_UNIT {
            self.replaced_pid = systemd::main_pid(name)?;
        }
        systemd::run_unit_action(&self.target, name, action)
    }

    fn reset_timer(&mut self, name: &str) -> Result<(), HostError> {
        let stamp = systemd::stamp_path(name);

        // Removing the stamp would not do: systemd 252 then counts from the timer's previous start.
        self.replace_file(&stamp, b"", Access::root(0o644))?;
        if self.unit(name)?.active {
            systemd::restart_timer(name)?;
        }
        Ok(())
    }

    fn reload_server(&mut self) -> Result<(), HostError> {
        super::server::running_settings::reload(self)
    }

    fn set_kernel_settings(&mut self, sysctl_file: &str) -> Result<(), HostError> {
        systemd::set_kernel_settings(sysctl_file)
    }

    fn wait_until_serving(&mut self, client: &MemberAddress, limit: Duration) -> Result<(), HostError> {
        let start_time = clock::now();
        let deadline = start_time + limit;
        let mut shown = String::new();
        let mut start = systemd::StartWatch::default();
        loop {
            let health = client::health(client);
            if health.is_ok_and(|health| health.is_serving())
                && (self.replaced_pid.is_none() || systemd::main_pid(SERVER_UNIT)? != self.replaced_pid)
            {
                return Ok(());
            }
            let query_time = clock::now();
            let state = systemd::server_state(SERVER_UNIT)?;
            // On a slow machine, the queries must leave the CPU to the server.
            let pause = SERVING_POLL.max(query_time.elapsed() * 2);
            if start.has_failed(&state) {
                return Err(HostError::ServerFailed(why_failed(&state)));
            }
            if clock::now() >= deadline {
                return Err(HostError::NotServing(format!(
                    "{client} did not respond within {} s; {SERVER_UNIT} is {}{}",
                    limit.as_secs(),
                    state.active_state,
                    status_suffix(&state.status_text)
                )));
            }
            if start_time.elapsed() >= QUIET_START {
                self.show_waiting(&state, &mut shown);
            }
            std::thread::sleep(pause);
        }
    }
}

impl RealHost {
    /// Reads the service account's id from a passwd(5) or group(5) file. In both formats, a line starts with the name,
    /// the password and the id.
    fn id_in(&self, path: &str) -> Result<Option<u32>, HostError> {
        let Entry::File { content, .. } = self.entry(path)? else {
            return Ok(None);
        };
        let text = String::from_utf8_lossy(&content);
        let id = text.lines().find_map(|line| {
            let mut fields = line.split(':');
            (fields.next()? == paths::SERVICE_ACCOUNT).then_some(())?;
            fields.nth(1)?.parse().ok()
        });
        Ok(id)
    }
}

fn read_bounded(path: &Path) -> Result<Vec<u8>, HostError> {
    let mut content = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut content))
        .map_err(file_error("read", path.display()))?;
    Ok(content)
}

fn why_failed(state: &systemd::ServerState) -> String {
    // systemd has one property for the exit code and the signal.
    let is_killed = matches!(state.result.as_str(), "signal" | "core-dump");
    let advice = match state.exit_code.filter(|_| !is_killed) {
        Some(2) => &format!(
            "the server rejects its settings; correct them in {}",
            deployed::settings_file()
        ),
        Some(3) => {
            "the server rejects its data, or its disk failed; the log names the file. Do not remove data before you have a copy"
        }
        _ => "the log has the reason",
    };
    let kind = if is_killed { "signal" } else { "exit code" };
    let code = state
        .exit_code
        .map(|code| format!(" with {kind} {code}"))
        .unwrap_or_default();
    let log = systemd::journal_tail(SERVER_UNIT);
    let log = if log.is_empty() {
        log
    } else {
        format!("\nThe last log lines:\n{log}")
    };
    format!(
        "{SERVER_UNIT} exited{code} ({}): {advice}{}{log}",
        state.result,
        status_suffix(&state.status_text)
    )
}

fn status_suffix(status: &str) -> String {
    if status.is_empty() {
        String::new()
    } else {
        format!("; its status: {status}")
    }
}
