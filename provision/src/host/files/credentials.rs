//! Tests the access to many paths at once, with the user and the groups of a process or an account.

use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};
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
        let status = std::fs::read_to_string(&path).map_err(file_error("read", &path))?;
        Credentials::parse(&status).ok_or_else(|| HostError::NotShown {
            origin: path,
            what: "the user and the groups".to_owned(),
        })
    }

    fn parse(status: &str) -> Option<Credentials> {
        let numbers = |key| {
            Some(
                status
                    .lines()
                    .find_map(|line| line.strip_prefix(key))?
                    .split_whitespace(),
            )
        };
        let groups = match Vec::from_iter(numbers("Groups:")?).join(",") {
            list if list.is_empty() => "--clear-groups".to_owned(),
            list => format!("--groups={list}"),
        };
        Some(Credentials {
            user: numbers("Uid:")?.next()?.parse().ok()?,
            group: numbers("Gid:")?.next()?.parse().ok()?,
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
    fn process_keeps_its_supplementary_groups() {
        let parse = |groups| Credentials::parse(&format!("Uid:\t7\t7\t7\t7\nGid:\t8\t8\t8\t8\nGroups:\t{groups}\n"));
        let expected = |groups: &str| Credentials {
            user: 7,
            group: 8,
            groups: groups.to_owned(),
        };
        assert_eq!(parse("8 110 "), Some(expected("--groups=8,110")));
        assert_eq!(parse(" "), Some(expected("--clear-groups")));
        assert_eq!(Credentials::parse("Name:\tholdfast\n"), None);
    }
}
