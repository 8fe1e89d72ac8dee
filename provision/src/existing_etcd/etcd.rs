//! An etcd that runs on this host, and the service manager that keeps it running.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use provision_base::subprocess::Subprocess;
use serde::{Deserialize, Serialize};

use super::next_start::{self, Source};
use super::{Dependents, EtcdServer, Inheritance, ownership, purge_guard, shared_unit, stand_in, unit_files};
use crate::clock;
use crate::command::{CommandError, ErrorKind, Hint};
use crate::host::systemd::dependents::UnitGraph;
use crate::host::{EtcdProcess, HostError, Target, UnitAction, file_error, split_words, sync_parent, systemd};

/// The static pod manifest that kubeadm writes for kubelet.
const MANIFEST: &str = "/etc/kubernetes/manifests/etcd.yaml";
/// The path to which the manifest is moved to stop etcd. Kubelet does not watch this path.
const MANIFEST_ASIDE: &str = "/etc/kubernetes/etcd.yaml.before-holdfast";
/// How long to wait for etcd to exit. Kubelet checks the manifests every 20 seconds, and then gives the member 30
/// seconds to stop.
const EXIT_TIMEOUT: Duration = Duration::from_secs(180);

/// An etcd that runs on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RunningEtcd {
    pub(crate) process: EtcdProcess,
    pub(crate) supervisor: Supervisor,
    pub(crate) pid: u32,
}

/// The supervisor that would restart an etcd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Supervisor {
    Unit(String),
    StaticPod,
    /// There is no supervisor: etcd was started manually or by a script.
    Hand(Box<ManualProcess>),
}

/// How a process was started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ManualProcess {
    program: PathBuf,
    process: EtcdProcess,
    user: u32,
    group: u32,
}

impl RunningEtcd {
    /// # Errors
    /// When the process cannot be read, or runs in a container.
    pub(crate) fn read(server: &EtcdServer) -> Result<RunningEtcd, CommandError> {
        let pid = server.pid;
        let dir = PathBuf::from(format!("/proc/{pid}"));
        let parts = |name: &str| {
            let path = dir.join(name);
            let content = std::fs::read(&path).map_err(file_error("read", path.display()))?;
            let content = content.strip_suffix(&[0]).unwrap_or(&content).to_vec();
            let parts = content.split(|byte| *byte == 0);
            Ok::<_, HostError>(
                parts
                    .map(|part| String::from_utf8_lossy(part).into_owned())
                    .collect::<Vec<_>>(),
            )
        };
        let link = |path: &Path| std::fs::read_link(path).map_err(file_error("read", path.display()));
        let variable = |text: &String| {
            let (name, value) = text.split_once('=')?;
            Some((name.to_owned(), value.to_owned()))
        };
        let process = EtcdProcess {
            arguments: parts("cmdline")?.into_iter().skip(1).collect(),
            environment: parts("environ")?.iter().filter_map(variable).collect(),
            folder: link(&dir.join("cwd"))?,
        };
        let group = parts("cgroup")?.concat();
        let is_in_container = link(&dir.join("ns/pid"))? != link(Path::new("/proc/self/ns/pid"))?;
        // The pod of an application may have its own data at the same path as the static pod.
        let has_manifest = server.runs_on(&server.data_dir) && has_manifest_for(&server.data_dir);
        let kind = classify_cgroup(&group, is_in_container, has_manifest);
        let supervisor = match kind? {
            CgroupKind::Unit(unit) if !is_transient(&unit) => Supervisor::Unit(unit),
            CgroupKind::StaticPod => Supervisor::StaticPod,
            CgroupKind::Unit(_) | CgroupKind::Unmanaged => {
                let owner = std::fs::metadata(&dir).map_err(file_error("access", dir.display()))?;
                Supervisor::Hand(Box::new(ManualProcess {
                    program: link(&dir.join("exe"))?,
                    process: process.clone(),
                    user: owner.uid(),
                    group: owner.gid(),
                }))
            }
        };
        Ok(RunningEtcd {
            process,
            supervisor,
            pid,
        })
    }

    /// The binary of the process. The path is valid also if the file is in a container, or was replaced.
    pub(crate) fn program(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}/exe", self.pid))
    }

    /// Why etcd's unit must not or cannot be stopped and started again.
    ///
    /// # Errors
    /// When systemd or the processes cannot be queried.
    pub(crate) fn unit_problem(&self) -> Result<Option<String>, HostError> {
        let Supervisor::Unit(unit) = &self.supervisor else {
            return Ok(None);
        };
        if let Some(problem) = shared_unit::problem(unit, self.pid)? {
            return Ok(Some(problem));
        }
        for key in ["RefuseManualStop", "RefuseManualStart"] {
            if systemd::unit_property(unit, key)? == "yes" {
                return Ok(Some(format!(
                    "{unit} has {key}=yes; remove that setting, and run: systemctl daemon-reload"
                )));
            }
        }
        let is_transient = systemd::unit_property(unit, "Transient")? == "yes";
        Ok(is_transient.then(|| {
            format!("{unit} is a transient unit, which is gone once it has stopped; start etcd from a unit file")
        }))
    }
}

/// The unit file or the program of `unit`, if it is gone.
fn missing_part(unit: &str) -> Result<Option<String>, HostError> {
    let directives = unit_files::directives(&Target::Live, unit, &[])?;
    let Some(command) = directives.iter().rfind(|directive| directive.key == "ExecStart") else {
        // systemd generates the unit of an init script only once the stand-in is gone.
        let script = Path::new("/etc/init.d").join(unit.trim_end_matches(".service"));
        let is_executable = script.metadata().is_ok_and(|found| found.mode() & 0o100 != 0);
        return Ok((!is_executable).then(|| format!("the unit file of {unit}")));
    };

    let program = split_words(&command.value).into_iter().next().unwrap_or_default();
    let program = program.trim_start_matches(['@', '-', ':', '+', '!']);
    let is_in_other_root = directives.iter().any(|directive| directive.key.starts_with("Root"));
    let is_gone =
        program.starts_with('/') && !program.contains('%') && !is_in_other_root && !Path::new(program).exists();
    Ok(is_gone.then(|| program.to_owned()))
}

/// Whether kubelet has a manifest for an etcd on this directory.
fn has_manifest_for(data_dir: &Path) -> bool {
    let manifest = std::fs::read_to_string(MANIFEST).unwrap_or_default();
    let mut words = manifest.split(|character: char| character.is_whitespace() || "=\"',".contains(character));
    words.any(|word| Path::new(word) == data_dir)
}

/// Whether systemd-run has made the unit, and would not restart it. Such an etcd counts as started by hand, because
/// its unit vanishes when it exits.
fn is_transient(unit: &str) -> bool {
    let has = |key, value| systemd::unit_property(unit, key).is_ok_and(|found| found == value);
    has("Transient", "yes") && has("Restart", "no")
}

/// The unit of the host that a process belongs to.
pub(super) fn unit_of(pid: u32) -> Option<String> {
    let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    match classify_cgroup(&groups, false, false) {
        Ok(CgroupKind::Unit(unit)) => Some(unit),
        _ => None,
    }
}

fn wait_for_exit(pid: u32, timeout_message: &str) -> Result<(), HostError> {
    let arguments = format!("/proc/{pid}/cmdline");
    // The parent may be slow to reap the process, so a zombie also counts as gone. A zombie has an empty command line.
    let is_gone = || std::fs::read(&arguments).map_or(true, |arguments| arguments.is_empty());
    clock::wait_for(EXIT_TIMEOUT, || is_gone().then_some(()))
        .ok_or_else(|| HostError::NotServing(format!("{timeout_message} within {} s", EXIT_TIMEOUT.as_secs())))
}

impl Supervisor {
    /// The units that depend on this etcd; only a unit has any.
    pub(crate) fn dependents(&self) -> Result<Dependents, HostError> {
        Ok(match self {
            Supervisor::Unit(unit) => UnitGraph::read()?.dependents_of(unit),
            Supervisor::StaticPod | Supervisor::Hand(_) => Dependents::default(),
        })
    }

    /// What the member gets of etcd's unit, if there is one.
    pub(crate) fn inheritance(&self) -> Result<Option<Inheritance>, HostError> {
        match self {
            Supervisor::Unit(unit) => Inheritance::read(unit).map(Some),
            Supervisor::StaticPod | Supervisor::Hand(_) => Ok(None),
        }
    }

    /// Gives a member that release 0.5.0 or earlier has adopted what it has not inherited from etcd's unit, and returns
    /// warnings. The drop-ins take effect with [`Supervisor::protect_member`].
    pub(crate) fn add_missing_inheritance(&self) -> Result<Vec<String>, HostError> {
        match self.unit_to_inherit_from() {
            Some(unit) => Inheritance::read(unit)?.install_missing(),
            None => Ok(Vec::new()),
        }
    }

    /// etcd's unit, if the member has yet to inherit from it.
    fn unit_to_inherit_from(&self) -> Option<&str> {
        if Inheritance::is_installed() {
            None
        } else {
            self.occupied_unit()
        }
    }

    /// Stops the etcd on `data_dir`, if it runs, and protects the member from its supervisor and its installer.
    ///
    /// # Errors
    /// When etcd cannot be stopped or disabled.
    pub(crate) fn stop_and_disable(&self, data_dir: &Path) -> Result<(), HostError> {
        let pid = EtcdServer::on(data_dir)?.map(|server| server.pid);
        match (self, pid) {
            (Supervisor::Unit(unit), _) => stand_in::replace_etcd(unit)?,
            (Supervisor::StaticPod, _) => move_file(MANIFEST, MANIFEST_ASIDE)?,
            (Supervisor::Hand(_), None) => {}
            (Supervisor::Hand(_), Some(pid)) => {
                // The process may have exited in the meantime, so an error is ignored.
                let _ = kill(Pid::from_raw(i32::try_from(pid).unwrap_or(i32::MAX)), Signal::SIGTERM);
            }
        }
        if let Some(pid) = pid {
            wait_for_exit(pid, &format!("{self} did not stop"))?;
        }
        self.protect_member(data_dir)
    }

    /// The name of the stand-in.
    fn occupied_unit(&self) -> Option<&str> {
        match self {
            Supervisor::Unit(unit) if stand_in::occupies(unit) => Some(unit),
            _ => None,
        }
    }

    fn has_new_manifest(&self, data_dir: &Path) -> bool {
        *self == Supervisor::StaticPod && has_manifest_for(data_dir)
    }

    /// Whether [`Supervisor::add_missing_inheritance`] and [`Supervisor::protect_member`] have nothing to do.
    pub(crate) fn is_member_protected(&self, data_dir: &Path) -> bool {
        let unit = self.occupied_unit();
        unit.is_none_or(stand_in::is_complete)
            && !self.has_new_manifest(data_dir)
            && ownership::has_hooks(unit)
            && self.unit_to_inherit_from().is_none()
    }

    /// Lets the member on `data_dir` survive a run of etcd's installer. A running member is not interrupted.
    pub(crate) fn protect_member(&self, data_dir: &Path) -> Result<(), HostError> {
        let unit = self.occupied_unit();
        if let Some(unit) = unit.filter(|unit| !stand_in::is_complete(unit)) {
            stand_in::replace_etcd(unit)?;
        }
        self.set_new_manifest_aside(data_dir)?;
        ownership::install_hooks(unit)?;
        systemd::reload()
    }

    /// If kubeadm has written the manifest again, its pod would take the ports whenever the member restarts.
    pub(crate) fn set_new_manifest_aside(&self, data_dir: &Path) -> Result<(), HostError> {
        if !self.has_new_manifest(data_dir) {
            return Ok(());
        }
        move_file(MANIFEST, MANIFEST_ASIDE)?;
        EtcdServer::on(data_dir)?.map_or(Ok(()), |pod| wait_for_exit(pod.pid, "kubelet did not stop etcd"))
    }

    /// Fails if etcd or its settings have been removed since the takeover.
    pub(crate) fn check_installed(&self) -> Result<(), CommandError> {
        let missing = match self {
            Supervisor::Unit(unit) => missing_part(unit)?,
            Supervisor::Hand(started) if !started.program.exists() => Some(started.program.display().to_string()),
            Supervisor::Hand(_) | Supervisor::StaticPod => None,
        };
        match missing {
            Some(missing) => Err(
                CommandError::refused(format!("etcd is no longer installed: {missing} is missing"))
                    .hint(Hint::text("install it again, for example with apt install etcd-server")),
            ),
            None => purge_guard::check_settings(),
        }
    }

    /// Fails if [`Supervisor::restore`] would start etcd with a setting that is meant for one start.
    pub(crate) fn check_next_start(&self) -> Result<(), CommandError> {
        let root = Path::new("/");
        let found = match self {
            Supervisor::Unit(unit) => next_start::find(next_start::unit_sources(unit)?, root),
            Supervisor::StaticPod => {
                let manifests = [MANIFEST, MANIFEST_ASIDE].map(|path| Source::file(path.as_ref()));
                next_start::find(manifests.into_iter().flatten().collect(), root)
            }
            Supervisor::Hand(started) => next_start::find(vec![started.settings()], &started.process.folder),
        };
        found.map_or(Ok(()), |place| Err(next_start::refusal(&place)))
    }

    /// Whether systemd has given up trying to start etcd.
    pub(crate) fn has_given_up(&self) -> bool {
        match self {
            Supervisor::Unit(unit) => systemd::server_state(unit).is_ok_and(|state| state.active_state == "failed"),
            Supervisor::StaticPod | Supervisor::Hand(_) => false,
        }
    }

    /// Starts the etcd again.
    ///
    /// # Errors
    /// When etcd cannot be started.
    pub(crate) fn restore(&self) -> Result<(), HostError> {
        match self {
            Supervisor::Unit(unit) => {
                stand_in::remove(unit)?;
                systemd::run_unit_action(&Target::Live, unit, UnitAction::Enable)?;
                systemd::reload()?;
                stand_in::restart_if_active(unit)?;
                systemd::run_unit_action(&Target::Live, unit, UnitAction::Start)
            }
            Supervisor::StaticPod => move_file(MANIFEST_ASIDE, MANIFEST),
            Supervisor::Hand(started) => started.restart(),
        }
    }
}

impl std::fmt::Display for Supervisor {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Supervisor::Unit(unit) => formatter.write_str(unit),
            Supervisor::StaticPod => write!(formatter, "the static pod of {MANIFEST}"),
            Supervisor::Hand(_) => formatter.write_str("the etcd that was started by hand"),
        }
    }
}

impl ManualProcess {
    fn settings(&self) -> Source {
        let variables = self
            .process
            .environment
            .iter()
            .filter(|(name, _)| name.starts_with("ETCD_"));
        let mut lines = self.process.arguments.clone();
        lines.extend(variables.map(|(name, value)| format!("{name}={value}")));
        Source {
            name: format!(
                "etcd's command, which an adoption records in {}",
                crate::paths::ADOPTED_FILE
            ),
            text: lines.join("\n"),
        }
    }

    /// Starts the process again as a transient systemd unit, because its terminal is gone.
    fn restart(&self) -> Result<(), HostError> {
        // Escape `$`, because systemd expands variables.
        let plain = |text: &str| text.replace('$', "$$");
        let variables = self.process.environment.iter();
        Subprocess::new("systemd-run")
            .args(["--quiet", "--collect", "--unit=etcd-before-holdfast"])
            .arg(format!("--uid={}", self.user))
            .arg(format!("--gid={}", self.group))
            .arg(format!("--working-directory={}", self.process.folder.display()))
            .args(variables.map(|(name, value)| format!("--setenv={name}={value}")))
            .arg("--")
            .arg(&self.program)
            .args(self.process.arguments.iter().map(|text| plain(text)))
            .run()?;
        Ok(())
    }
}

/// The kind of cgroup that a process runs in.
#[derive(Debug, PartialEq, Eq)]
enum CgroupKind {
    Unit(String),
    StaticPod,
    Unmanaged,
}

/// Classifies a process by its cgroups, in the format of `/proc/PID/cgroup`.
///
/// # Errors
/// When the process runs in a container, whose paths differ from the host's.
fn classify_cgroup(groups: &str, is_in_container: bool, has_manifest: bool) -> Result<CgroupKind, CommandError> {
    if groups.contains("kubepods") && has_manifest {
        return Ok(CgroupKind::StaticPod);
    }
    let last = |line: &str| line.rsplit('/').next().unwrap_or_default().to_owned();
    if is_in_container {
        let name = groups.lines().map(last).max_by_key(String::len).unwrap_or_default();
        let cause = format!(
            "an etcd on this host runs in a container ({name}), whose paths differ from the host's; only kubeadm's \
             static pod can be taken over from a container"
        );
        let advice = "stop the container, start the same etcd on the same data as a systemd unit of this host, then \
                      run this command again";
        return Err(CommandError::new(ErrorKind::Unhealthy, cause).hint(Hint::text(advice)));
    }
    let unit = groups
        .split(['/', '\n'])
        // Units below a user's service manager are not units of the host.
        .take_while(|part| !part.starts_with("user@"))
        .find(|part| part.ends_with(".service"));
    Ok(unit.map_or(CgroupKind::Unmanaged, |unit| CgroupKind::Unit(unit.to_owned())))
}

fn move_file(from: &str, to: &str) -> Result<(), HostError> {
    if !Path::new(from).exists() && Path::new(to).exists() {
        return Ok(());
    }
    std::fs::rename(from, to).map_err(file_error("move", from))?;
    sync_parent(Path::new(from))?;
    sync_parent(Path::new(to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supervisor_is_derived_from_cgroups() {
        let etcd_unit = Some(CgroupKind::Unit("etcd.service".to_owned()));
        let pod = "0::/kubepods.slice/kubepods-burstable.slice/cri-containerd-1f.scope\n";
        assert_eq!(classify_cgroup(pod, true, true).ok(), Some(CgroupKind::StaticPod));
        let version_1 = "5:cpu:/\n1:name=systemd:/system.slice/etcd.service\n";
        let version_2 = "0::/system.slice/etcd.service\n";
        assert_eq!(classify_cgroup(version_1, false, true).ok(), etcd_unit);
        assert_eq!(classify_cgroup(version_2, false, false).ok(), etcd_unit);
        for groups in [
            "0::/user.slice/user-0.slice/session-3.scope\n",
            "0::/user.slice/user-1000.slice/user@1000.service/app.slice/etcd.service\n",
            "0::/\n",
        ] {
            let kind = classify_cgroup(groups, false, false);
            assert_eq!(kind.ok(), Some(CgroupKind::Unmanaged), "{groups}");
        }
        for groups in [
            "0::/system.slice/docker-1f.scope\n",
            "0::/system.slice/etcd.service/libpod-payload-1f\n",
            pod,
        ] {
            let error = classify_cgroup(groups, true, false).expect_err(groups);
            assert!(error.to_string().contains("1f"), "{error}");
        }
    }
}
