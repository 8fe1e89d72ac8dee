//! Skips tests whose programs or privileges are missing on this machine. In CI, a skip is a failure.
//!
//! A test begins with [`require!`], or leaves out a part with [`has`] or [`available`]. Prerequisites are probed
//! without the code under test, so a bug cannot cause a skip. Each skip is printed, or appended to the file that
//! `TEST_SKIPS` names, which the test runner summarises.
//!
//! A test with prerequisites has `#[ignore]`, so that the quick tier is the same on every machine. The test runner sets
//! `TEST_QUICK` for all other tests, which fail if they ask for a prerequisite.

use std::env;
use std::fs::File;
use std::io::Write;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns from the test unless the machine has all of these prerequisites.
#[macro_export]
macro_rules! require {
    ($($prerequisite:expr),+ $(,)?) => {
        // No short circuit: the report names everything that is missing.
        if [$($crate::has($prerequisite)),+].contains(&false) {
            return;
        }
    };
}

/// Something that a test needs from the machine. A string is the name of a program in `PATH`.
pub trait Prerequisite: Copy {
    /// Whether the machine has it; if not, calls [`skip`].
    fn check(self) -> bool;
}

/// The prerequisites that are not just a program.
#[derive(Clone, Copy, Debug)]
pub enum Need<'a> {
    /// A program that is new enough to list this flag in its `--help`.
    Flag(&'a str, &'a str),
    /// A release of etcd with its tools, such as `3.5`.
    Etcd(&'a str),
    /// The Python and Node clients, the browser and Azurite.
    Clients,
    /// The Go and Java gRPC clients, and h2spec.
    GrpcClients,
    /// Root with the right to mount file systems and create namespaces, which root in a container often lacks.
    Root,
    /// A file of a Debian package.
    File(&'a str),
    /// IPv6 on the loopback interface.
    Ipv6,
}

impl Prerequisite for &str {
    fn check(self) -> bool {
        assert_not_quick();
        let path = env::var_os("PATH").unwrap_or_default();
        env::split_paths(&path).any(|dir| dir.join(self).is_file()) || skip(self, "make deps")
    }
}

impl Prerequisite for Need<'_> {
    fn check(self) -> bool {
        assert_not_quick();
        let is_installed = |name: &str| target_dir().join(name).join("installed").is_file();
        match self {
            Need::Flag(program, flag) => {
                let help = Command::new(program).arg("--help").output();
                let help = help.map(|help| help.stdout).unwrap_or_default();
                has(program)
                    && (String::from_utf8_lossy(&help).contains(flag)
                        || skip(&format!("{program} {flag}"), "install a newer version"))
            }
            Need::Etcd(release) => {
                etcd_dir(release).join("etcd").is_file() || skip(&format!("etcd {release}"), "make etcd")
            }
            Need::Clients => is_installed("clients") || skip("Python and Node clients", "make clients"),
            Need::GrpcClients => is_installed("grpc-clients") || skip("gRPC clients", "make grpc-clients"),
            Need::Root => {
                let probe = Command::new("unshare").args(["--mount", "--net", "true"]).output();
                probe.is_ok_and(|probe| probe.status.success())
                    || skip("root", "run as root; in a container, with --privileged")
            }
            Need::File(path) => Path::new(path).exists() || skip(path, "make deps"),
            Need::Ipv6 => TcpListener::bind("[::1]:0").is_ok() || skip("IPv6", "enable it on loopback"),
        }
    }
}

impl<P: Prerequisite, const N: usize> Prerequisite for [P; N] {
    fn check(self) -> bool {
        available(self).len() == N
    }
}

/// Whether the machine has the prerequisite; if not, reports a skip.
///
/// # Panics
/// In CI, if it is missing.
#[must_use]
pub fn has(prerequisite: impl Prerequisite) -> bool {
    prerequisite.check()
}

/// The prerequisites that the machine has; reports a skip for the others.
///
/// # Panics
/// In CI, if one is missing.
pub fn available<P: Prerequisite>(all: impl IntoIterator<Item = P>) -> Vec<P> {
    all.into_iter().filter(|one| has(*one)).collect()
}

/// Reports that the current test is skipped, completely or in part. Returns `false`, to end a check.
///
/// # Panics
/// In CI.
pub fn skip(missing: &str, remedy: &str) -> bool {
    assert!(!is_set("CI"), "CI is set, and this test needs {missing}: {remedy}");
    report(missing, remedy);
    false
}

fn assert_not_quick() {
    assert!(
        !is_set("TEST_QUICK"),
        "a test with prerequisites needs #[ignore = \"needs ...\"]"
    );
}

fn is_set(variable: &str) -> bool {
    env::var_os(variable).is_some_and(|value| !value.is_empty())
}

fn report(missing: &str, remedy: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    // A single write keeps the lines of parallel tests apart. The test harness would capture `eprintln!`.
    let written = if let Some(path) = env::var_os("TEST_SKIPS") {
        let line = format!("{missing}: {remedy}\n");
        let file = File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
    } else {
        let line = format!("skipped in {test}: needs {missing} ({remedy})\n");
        std::io::stderr().write_all(line.as_bytes())
    };
    written.expect("a skip can be reported");
}

/// The directory with the programs of an etcd release: below `ETCD_TOOLS_DIR`, or else `target/etcd`.
pub fn etcd_dir(release: &str) -> PathBuf {
    env::var_os("ETCD_TOOLS_DIR")
        .map(PathBuf::from)
        .unwrap_or_else(|| target_dir().join("etcd"))
        .join(release)
}

/// Where `tests/tools` installs, whatever `CARGO_TARGET_DIR` says.
fn target_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target")
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHILD: &str = "tests::body_runs_only_with_its_program";

    /// Run by the test below, with a `PATH` that has no programs.
    #[test]
    #[ignore = "needs sh"]
    fn body_runs_only_with_its_program() {
        require!("sh");
        assert!(Command::new("sh").args(["-c", ":"]).status().is_ok());
    }

    #[test]
    fn missing_program_is_reported_and_fails_only_in_ci() {
        let run = |ci: &str, quick: &str| {
            let mut child = Command::new(env::current_exe().expect("a test is a program"));
            child
                .args(["--ignored", "--exact", CHILD])
                .env_remove("TEST_SKIPS")
                .env("TEST_QUICK", quick);
            let output = child.env("PATH", "/nonexistent").env("CI", ci).output();
            output.expect("the test can be run")
        };
        let skipped = run("", "");
        assert!(skipped.status.success(), "{skipped:?}");
        assert_eq!(
            String::from_utf8_lossy(&skipped.stderr),
            format!("skipped in {CHILD}: needs sh (make deps)\n")
        );
        let failed = run("true", "");
        assert!(!failed.status.success(), "{failed:?}");
        assert!(String::from_utf8_lossy(&failed.stdout).contains("needs sh: make deps"));
        let quick = run("", "yes");
        assert!(!quick.status.success(), "{quick:?}");
        assert!(String::from_utf8_lossy(&quick.stdout).contains("needs #[ignore"));
    }
}
