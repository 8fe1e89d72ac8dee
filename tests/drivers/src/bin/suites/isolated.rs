//! Runs a test in isolation: with its own network, processes and directories.

use std::fmt;
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use holdfast_tests::tools::{EtcdVersion, etcd_program};

use crate::catalog::Test;
use crate::{now, recreate_dir};

/// The polling interval for a running test.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// At its time limit, Go's test runner stops the test and prints the stack of each thread. A test that is still running
/// this much later is killed.
const GRACE: Duration = Duration::from_secs(20);

/// The setup of the new namespaces. Their only network devices are the loopback and an unconnected interface, whose
/// address serves as the host's address.
const NAMESPACE_SETUP: &str = "ip link set lo up && ip link add own type veth peer name nowhere && \
    ip addr add 10.77.0.1/24 dev own && ip link set nowhere up && ip link set own up && \
    ip route add default dev own && \"$@\"; exit $?";

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Passed,
    /// The test cannot run in this environment.
    Skipped,
    Failed,
}

pub(crate) struct TestResult {
    pub(crate) test: Test,
    pub(crate) outcome: Outcome,
    pub(crate) log: PathBuf,
    took: Duration,
}

impl fmt::Display for TestResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = match self.outcome {
            Outcome::Passed => "ok  ",
            Outcome::Skipped => "skip",
            Outcome::Failed => "FAIL",
        };
        let seconds = self.took.as_secs_f64();
        write!(f, "{outcome} {seconds:6.1} s  {}", self.test)
    }
}

/// The environment that tests run in.
pub(crate) struct TestEnvironment {
    work: PathBuf,
    programs: PathBuf,
    limit: Duration,
    /// Whether etcd's tests cover fewer kinds of clusters.
    is_minimal: bool,
}

impl TestEnvironment {
    /// Provides the programs under the names that the suites expect.
    pub(crate) fn prepare(
        work: &Path,
        subject: &Path,
        limit: Duration,
        is_minimal: bool,
    ) -> Result<TestEnvironment, String> {
        let programs = work.join("programs");
        for dir in [&programs, &work.join("failed"), &work.join("running")] {
            recreate_dir(dir)?;
        }
        let link = |target: &Path, name: &str| {
            symlink(target, programs.join(name)).map_err(|error| format!("{name}: {error}"))
        };
        link(subject, "etcd")?;
        link(&etcd_program(EtcdVersion::V3_7, "etcdctl"), "etcdctl")?;
        link(&etcd_program(EtcdVersion::V3_7, "etcdutl"), "etcdutl")?;
        link(&etcd_program(EtcdVersion::V3_6, "etcd"), "etcd-last-release")?;
        Ok(TestEnvironment {
            work: work.to_path_buf(),
            programs,
            limit,
            is_minimal,
        })
    }

    /// Runs one test, if there is time left.
    pub(crate) fn run(&self, test: Test, until: Instant) -> TestResult {
        let name = format!("{}.{}", test.package, test.name.replace('/', "."));
        let log = self.work.join("failed").join(format!("{name}.log"));
        let began = now();
        let outcome = if began < until {
            self.run_in(&self.work.join("running").join(&name), &test, &log)
        } else {
            Err("there was no time left to run it".to_owned())
        };
        let outcome = outcome.unwrap_or_else(|error| {
            // The log is only for diagnosis, so a failure to write it is ignored.
            let _ = fs::write(&log, error);
            Outcome::Failed
        });
        if outcome != Outcome::Failed {
            let _ = fs::remove_file(&log);
        }
        TestResult {
            test,
            outcome,
            log,
            took: now() - began,
        }
    }

    fn run_in(&self, dir: &Path, test: &Test, log: &Path) -> Result<Outcome, String> {
        let text = |error: std::io::Error| format!("cannot run it: {error}");
        let here = dir.join("tests").join(&test.package);
        recreate_dir(&here)?;
        // The path must be short, because Unix socket paths are limited to 107 bytes.
        let temporary = tempfile::tempdir().map_err(text)?;
        self.link_fixtures(&here, test).map_err(text)?;
        let output = File::create(log).map_err(text)?;
        let mut command = self.command(test);
        command.current_dir(&here).env("TMPDIR", temporary.path());
        command.env("SUITE_ETCD", self.programs.join("etcd"));
        command.env("E2E_TEST_MINIMAL", self.is_minimal.to_string());
        command.stdin(Stdio::null());
        command.stdout(output.try_clone().map_err(text)?).stderr(output);
        let mut child = command.spawn().map_err(text)?;
        let latest = now() + self.limit + GRACE;
        let status = loop {
            if let Some(status) = child.try_wait().map_err(text)? {
                break Some(status);
            }
            if now() > latest {
                child.kill().and_then(|()| child.wait()).map_err(text)?;
                break None;
            }
            thread::sleep(POLL_INTERVAL);
        };
        // Leftover files do not affect the outcome, so a failure to delete them is ignored.
        let _ = fs::remove_dir_all(dir);
        let output_bytes = fs::read(log).map_err(text)?;
        Ok(outcome(
            status.is_some_and(|status| status.success()),
            &String::from_utf8_lossy(&output_bytes),
            test,
        ))
    }

    /// Links the test's fixtures into `here`. Tests look for files in and next to their directory, and some tests write
    /// there.
    fn link_fixtures(&self, here: &Path, test: &Test) -> std::io::Result<()> {
        let source = self.work.join("built").join(&test.package).canonicalize()?;
        let beside = source.parent().unwrap_or(&source).join("fixtures");
        if beside.is_dir() {
            symlink(beside, here.with_file_name("fixtures"))?;
        }
        if source.join("testdata").is_dir() {
            symlink(source.join("testdata"), here.join("testdata"))?;
        }
        Ok(())
    }

    /// Builds the command that runs a test. All processes of the test end together, because they share a PID namespace
    /// whose first process is killed when `unshare` is killed.
    fn command(&self, test: &Test) -> Command {
        let mut command = Command::new("unshare");
        if !nix::unistd::geteuid().is_root() {
            command.arg("--map-root-user");
        }
        command.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        command.args(["sh", "-c", NAMESPACE_SETUP, "sh"]);
        command.arg(self.work.join(format!("built/{}.test", test.package)));
        command.args(["-test.v", "-test.count=1"]);
        command.arg(format!("-test.timeout={}s", self.limit.as_secs()));
        command.arg(format!("-test.run={}", pattern(&test.name)));
        if !test.excluded_subtests.is_empty() {
            let without: Vec<String> = test.excluded_subtests.iter().map(|name| pattern(name)).collect();
            command.arg(format!("-test.skip={}", without.join("|")));
        }
        if ["common", "e2e"].contains(&test.package.as_str()) {
            command.arg(format!("-bin-dir={}", self.programs.display()));
        }
        command
    }
}

/// The pattern with which Go's test runner selects exactly this name.
fn pattern(name: &str) -> String {
    let exactly = |part: &str| {
        let mut text = String::from("^");
        for letter in part.chars() {
            if !letter.is_alphanumeric() && letter != '_' {
                text.push('\\');
            }
            text.push(letter);
        }
        text.push('$');
        text
    };
    name.split('/').map(exactly).collect::<Vec<_>>().join("/")
}

fn outcome(success: bool, log: &str, test: &Test) -> Outcome {
    let skipped = format!("--- SKIP: {} ", test.name);
    let ran = format!("=== RUN   {}", test.name);
    match success {
        true if log.lines().any(|line| line.trim_start().starts_with(&skipped)) => Outcome::Skipped,
        true if log.lines().any(|line| line.trim_end() == ran) => Outcome::Passed,
        _ => Outcome::Failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_test_name_pattern_is_anchored_and_escaped_per_subtest_level() {
        assert_eq!(pattern("TestA/b=c_(1)"), "^TestA$/^b\\=c_\\(1\\)$");
    }

    #[test]
    fn run_that_omits_the_test_counts_as_failed() {
        let test = Test::parse("e2e TestA/b").expect("a test");
        let log = "=== RUN   TestA\n=== RUN   TestA/b\n--- PASS: TestA (0.1s)\n";
        assert_eq!(outcome(true, log, &test), Outcome::Passed);
        assert_eq!(outcome(false, log, &test), Outcome::Failed);
        let skipped = "=== RUN   TestA/b\n    --- SKIP: TestA/b (0.00s)\n";
        assert_eq!(outcome(true, skipped, &test), Outcome::Skipped);
        let none = "testing: warning: no tests to run\nPASS\n";
        assert_eq!(outcome(true, none, &test), Outcome::Failed);
    }
}
