//! Runs a command as root of a user namespace, in which the user's subordinate IDs are the other users and groups.
//!
//! Outside the namespace, the user cannot remove files of those IDs. So they exist only on a tmpfs of the namespace, which
//! the kernel discards with its last process, however that ends. Root's files belong to the user.

use std::io;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

/// The size of a usual range in `/etc/subuid`. Debian's users and groups have IDs up to 65534.
pub(super) const SUBORDINATE_IDS: u32 = 65536;
/// The variable in which a command finds the tmpfs.
const SCRATCH_ENV: &str = "PROVISION_NAMESPACE_SCRATCH";
/// Without these, the mirror may be unreachable.
pub(super) const PROXY_VARIABLES: [&str; 3] = ["http_proxy", "https_proxy", "no_proxy"];
/// The arguments of `unshare` before the command. mmdebstrap builds its tree in `TMPDIR`.
const UNSHARE_ARGUMENTS: [&str; 8] = [
    "--user",
    "--map-auto",
    "--map-root-user",
    "--mount",
    "sh",
    "-c",
    r#"mount -t tmpfs -o mode=1777,size=90% tmpfs "$TMPDIR" && exec "$@""#,
    "sh",
];

pub(super) struct UserNamespace {
    /// Empty outside the namespace.
    mount_point: TempDir,
}

impl UserNamespace {
    pub(super) fn new() -> io::Result<Self> {
        // Not in the user's `TMPDIR` or cache, which apt's unprivileged user may be unable to enter.
        let mount_point = TempDir::with_prefix_in("holdfast-base.", "/tmp")?;
        Ok(Self { mount_point })
    }

    /// Fails unless a command in a namespace can mount, and can give a file to the last of Debian's users.
    pub(super) fn try_out() -> io::Result<()> {
        let namespace = Self::new()?;
        let mut command = namespace.command();
        command.args(["chown", "65534:65534"]).arg(namespace.mount_point.path());
        let output = command.output()?;
        if output.status.success() {
            return Ok(());
        }
        Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()))
    }

    /// The command to which the caller adds a program and its arguments.
    pub(super) fn command(&self) -> Command {
        let mut command = Command::new("unshare");
        command.args(UNSHARE_ARGUMENTS);

        // As under sudo, the user's variables must not reach the scripts of packages. `SUDO_UID`, which `sudo -u` sets,
        // would even give the results to a subordinate ID.
        command.env_clear();
        for name in ["PATH", "TERM", "NO_COLOR"].into_iter().chain(PROXY_VARIABLES) {
            command.envs(std::env::var_os(name).map(|value| (name, value)));
        }
        command.envs(["TMPDIR", SCRATCH_ENV].map(|name| (name, self.mount_point.path())));
        command
    }
}

/// The tmpfs, if this process runs in such a namespace.
pub(super) fn scratch_dir() -> Option<PathBuf> {
    std::env::var_os(SCRATCH_ENV).map(PathBuf::from)
}
