//! Tests the access to many paths at once, with the user and the groups of a process or an account.

use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};
use procfs::FromRead;
use procfs::process::Status;
use provision_base::subprocess::Subprocess;

use crate::host::{HostError, file_error};

/// Takes pairs of options and a path, and prints each path that fails one of its options. The shell's built-in `test`
/// asks the kernel.
const SCRIPT: &str = r#"while [ $# -gt 0 ]; do
    for option in r w x; do
        case $1 in *$option*) test -$option "$2" || { printf '%s\0' "$2"; break; } ;; esac
    done
    shift 2
done"#;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Credentials {
    pub(crate) user: u32,
    pub(crate) group: u32,
    /// The option of `setpriv` for the supplementary groups.
    groups: String,
}

impl Credentials {
    pub(crate) fn of_account(name: &'static str) -> Result<Credentials, HostError> {
        let user = User::from_name(name).map_err(|errno| file_error("look up the user", name)(errno.into()))?;
        let user = user.ok_or(HostError::NoServiceAccount(name))?;
        Ok(Credentials {
            user: user.uid.as_raw(),
            group: user.gid.as_raw(),
            groups: "--init-groups".to_owned(),
        })
    }

    pub(crate) fn of_process(process: u32) -> Result<Credentials, HostError> {
        let path = format!("/proc/{process}/status");
        let status =
            Status::from_file(&path).map_err(|error| file_error("read", &path)(std::io::Error::other(error)))?;
        let groups = match Vec::from_iter(status.groups.iter().map(ToString::to_string)).join(",") {
            list if list.is_empty() => "--clear-groups".to_owned(),
            list => format!("--groups={list}"),
        };
        Ok(Credentials {
            user: status.ruid,
            group: status.rgid,
            groups,
        })
    }

    /// The paths that lack one of their permissions, which are letters out of `rwx`.
    pub(crate) fn denied<'a>(
        &self,
        needs: impl Iterator<Item = (&'a Path, &'a str)>,
    ) -> Result<Vec<PathBuf>, HostError> {
        if !Uid::effective().is_root() {
            return Err(HostError::AccessNeedsRoot);
        }
        let mut child = Subprocess::new("setpriv")
            .args([format!("--reuid={}", self.user), format!("--regid={}", self.group)])
            .args([&self.groups, "--", "sh", "-c", SCRIPT, "sh"]);
        for (path, permissions) in needs {
            child = child.arg(permissions).arg(path);
        }
        let output = child.run()?.stdout_text();
        Ok(output.split_terminator('\0').map(PathBuf::from).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_of_a_process_are_its_real_ids() {
        let own = Credentials::of_process(std::process::id()).expect("this process");
        assert_eq!(
            (own.user, own.group),
            (Uid::current().as_raw(), nix::unistd::getgid().as_raw())
        );
        let has_groups = !nix::unistd::getgroups().expect("groups").is_empty();
        assert_eq!(own.groups != "--clear-groups", has_groups);
    }
}
