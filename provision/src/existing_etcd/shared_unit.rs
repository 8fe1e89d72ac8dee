//! Detects a unit that runs more than etcd, such as supervisord or cron. A takeover would stop and disable all of it.

use super::etcd::unit_of;
use crate::host::{HostError, file_error};

/// Binaries that only start a command and wait for it.
const WRAPPERS: [&str; 9] = ["sh", "ash", "bash", "dash", "ksh", "zsh", "su", "sudo", "runuser"];
/// Units that run the operator's commands at boot. Only etcd may be left of them.
const BOOT_SCRIPTS: [&str; 2] = ["rc-local.service", "cloud-final.service"];
/// The process with which systemd keeps the session of `PAMName=` open.
const PAM_HELPER: &str = "(sd-pam)";

struct Process {
    pid: u32,
    parent: u32,
    name: String,
    /// The file name of the binary. For a script, that is the interpreter.
    binary: String,
}

/// Why `unit`, in which the etcd with this process ID runs, must not be stopped.
pub(super) fn problem(unit: &str, etcd: u32) -> Result<Option<String>, HostError> {
    let entries = std::fs::read_dir("/proc").map_err(file_error("read", "/proc"))?;
    let processes: Vec<Process> = entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok())
        .filter(|pid| unit_of(*pid).as_deref() == Some(unit))
        .filter_map(read_process)
        .collect();
    let mut others = others(&processes, etcd);
    if BOOT_SCRIPTS.contains(&unit) {
        others.push("the other commands of the boot".to_owned());
    }
    Ok((!others.is_empty()).then(|| {
        format!(
            "{unit} runs more than etcd: {}. They would be stopped and disabled with it. Move etcd to a systemd unit of its own, then run this again",
            others.join(", ")
        )
    }))
}

/// Returns `None` for a process that has exited.
fn read_process(pid: u32) -> Option<Process> {
    let process = procfs::process::Process::new(pid.cast_signed()).ok()?;
    let (stat, binary) = (process.stat().ok()?, process.exe().ok()?);
    Some(Process {
        pid,
        parent: stat.ppid.cast_unsigned(),
        name: stat.comm,
        binary: binary.file_name()?.to_str()?.trim_end_matches(" (deleted)").to_owned(),
    })
}

/// The processes other than etcd and the wrappers that have started it.
fn others(processes: &[Process], etcd: u32) -> Vec<String> {
    let find = |pid: u32| processes.iter().find(|process| process.pid == pid);
    let wrapper_of = |child: &&Process| find(child.parent).filter(|it| WRAPPERS.contains(&it.binary.as_str()));
    let own: Vec<u32> = std::iter::successors(find(etcd), wrapper_of).map(|it| it.pid).collect();
    processes
        .iter()
        .filter(|it| !own.contains(&it.pid) && it.name != PAM_HELPER)
        .map(|it| format!("{} (process {})", it.name, it.pid))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(tree: &[(u32, u32, &str)], expected: &str) {
        let process = |&(pid, parent, name): &(u32, u32, &str)| Process {
            pid,
            parent,
            name: name.to_owned(),
            binary: name.to_owned(),
        };
        let processes: Vec<Process> = tree.iter().map(process).collect();
        assert_eq!(others(&processes, 9).join(", "), expected);
    }

    #[test]
    fn only_wrappers_may_share_the_unit_with_etcd() {
        check(&[(9, 1, "etcd")], "");
        check(&[(7, 1, "su"), (8, 7, "bash"), (9, 8, "etcd")], "");
        check(&[(8, 1, "bash"), (9, 8, "etcd"), (10, 8, "app")], "app (process 10)");
        check(&[(8, 1, "bash"), (9, 8, "etcd"), (10, 8, "sh")], "sh (process 10)");
        check(&[(8, 1, "python3"), (9, 8, "etcd")], "python3 (process 8)");
        check(&[(7, 1, "cron"), (8, 7, "sh"), (9, 8, "etcd")], "cron (process 7)");
    }
}
