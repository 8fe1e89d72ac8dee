//! A host on which `provision` runs.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use holdfast_tests::pki;
use holdfast_tests::tools::holdfast;
use serde_json::Value;

use crate::member::Member;

/// A configuration that keeps only the newest backup.
pub(crate) const KEEP_ONE: &str = "[backup]\nretention = { hourly = 0, daily = 0, weekly = 1 }\n";
/// Time limit for each step; far more than a healthy machine needs.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// Calls `poll` until it returns a value.
#[track_caller]
#[expect(clippy::disallowed_methods, reason = "real processes take real time")]
pub(crate) fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        if let Some(seen) = poll() {
            return seen;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// A host with all its directories below a temporary one.
pub(crate) struct Host {
    dir: tempfile::TempDir,
    backups: PathBuf,
    /// The fixed first part of the host's configuration file.
    base_config: String,
}

/// The result of a command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) lines: Vec<Value>,
    pub(crate) errors: String,
}

impl CommandOutput {
    #[track_caller]
    pub(crate) fn expect(self, code: i32) -> CommandOutput {
        assert_eq!(self.code, code, "{self:#?}");
        self
    }

    #[track_caller]
    pub(crate) fn expect_text(&self, part: &str) {
        assert!(self.text().contains(part), "no {part:?} in {self:#?}");
    }

    /// The last `result` field in the command's JSON output.
    pub(crate) fn result(&self) -> &Value {
        let last = self.lines.iter().rev().find_map(|line| line.get("result"));
        last.unwrap_or_else(|| panic!("no result: {self:#?}"))
    }

    /// The complete output.
    pub(crate) fn text(&self) -> String {
        let lines: Vec<String> = self.lines.iter().map(Value::to_string).collect();
        lines.join("\n") + &self.errors
    }
}

impl Host {
    /// A host that is configured for `member`, with `more` appended to the configuration.
    pub(crate) fn for_member(member: &Member, more: &str) -> Host {
        Host::named(member, "n1", more)
    }

    pub(crate) fn named(member: &Member, name: &str, more: &str) -> Host {
        Host::at(&member.url, name, more)
    }

    pub(crate) fn at(url: &str, name: &str, more: &str) -> Host {
        let dir = tempfile::tempdir().expect("temporary directory");
        for name in ["backups", "state"] {
            std::fs::create_dir(dir.path().join(name)).expect("a directory");
        }
        let tls = pki::PROVISION_SETTINGS;
        let base_config = format!("schema = 1\n{tls}[node]\nname = \"{name}\"\n[listen]\nclient = [\"{url}\"]\n");
        let backups = dir.path().join("backups");
        let host = Host {
            dir,
            backups,
            base_config,
        };
        host.configure(more);
        host
    }

    /// Replaces the part of the configuration that follows `base_config` with `more`.
    pub(crate) fn configure(&self, more: &str) {
        let text = format!("{}{more}\n", self.base_config);
        std::fs::write(self.path("provision.toml"), text).expect("configuration");
    }

    /// The restorable time spans that `backup list` reports with these arguments.
    pub(crate) fn spans(&self, arguments: &[&str]) -> Vec<RangeInclusive<u64>> {
        let listed = self.backup("list", arguments).expect(0);
        let second = |time: &Value| timespec::parse(time.as_str().expect("a time"), u64::MAX).expect("a time");
        listed.result()["spans"]
            .as_array()
            .expect("a list")
            .iter()
            .map(|span| second(&span["from"])..=second(&span["until"]))
            .collect()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn backups(&self) -> PathBuf {
        self.backups.clone()
    }

    /// Copies the backups of `other` to this host, to simulate a directory that both hosts mount.
    pub(crate) fn copy_backups_of(&self, other: &Host) {
        for name in other.names() {
            let copied = Command::new("cp")
                .args(["-r", "--"])
                .arg(other.backups().join(name))
                .arg(self.backups())
                .status();
            assert!(copied.expect("cp").success());
        }
    }

    /// Makes `dir` this host's `backup.dir`, unless it is in `/tmp`, which that setting does not accept. `more` has further
    /// keys of that table.
    pub(crate) fn with_backup_dir(mut self, dir: &Path, more: &str) -> Host {
        let setting = (!dir.starts_with(std::env::temp_dir())).then(|| format!("dir = {dir:?}"));
        self.configure(&format!("[backup]\n{}\n{more}", setting.unwrap_or_default()));
        self.backups = dir.to_owned();
        self
    }

    /// Like [`Host::backup`], with a clock that is `days` ahead.
    pub(crate) fn backup_on_day(&self, days: u32, subcommand: &str) -> CommandOutput {
        run_command(&mut self.backup_command_on_day(days, subcommand))
    }

    pub(crate) fn backup_command_on_day(&self, days: u32, subcommand: &str) -> Command {
        let library = format!(
            "/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1",
            std::env::consts::ARCH
        );
        assert!(Path::new(&library).exists(), "install the Debian package libfaketime");
        let mut command = self.backup_command(subcommand);
        command.env("LD_PRELOAD", library).env("FAKETIME", format!("+{days}d"));
        command
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
            .env("FAKETIME_DISABLE_SHM", "1");
        command
    }

    /// Runs `provision backup SUBCOMMAND ...`.
    pub(crate) fn backup(&self, subcommand: &str, arguments: &[&str]) -> CommandOutput {
        run_command(self.backup_command(subcommand).args(arguments))
    }

    pub(crate) fn backup_command(&self, subcommand: &str) -> Command {
        let mut command = self.command(&["backup", subcommand]);
        command.args(self.path_flags());
        command
    }

    /// The flags that select this host's directories and the server's binary.
    pub(crate) fn path_flags(&self) -> [String; 3] {
        [
            format!("--dir={}", self.backups().display()),
            format!("--state-dir={}", self.path("state").display()),
            format!("--server={}", holdfast().display()),
        ]
    }

    /// `provision --json ARGUMENTS` with this host's configuration.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_provision"));
        command
            .args(["--json", &pki::provision_flag(), "--config"])
            .arg(self.path("provision.toml"))
            .args(arguments)
            .env_remove("JOURNAL_STREAM")
            .stdin(Stdio::null());
        command
    }

    pub(crate) fn status(&self) -> CommandOutput {
        run_command(&mut self.command(&["status"]))
    }

    /// The names of the backups.
    pub(crate) fn names(&self) -> Vec<String> {
        let mut names: Vec<String> = std::fs::read_dir(self.backups())
            .expect("the directory")
            .map(|entry| entry.expect("an entry").file_name())
            .map(|name| name.into_string().expect("a name"))
            .collect();
        names.sort();
        names
    }

    pub(crate) fn drill_verdict(&self) -> Value {
        let text = std::fs::read(self.path("state").join("last_drill.json")).expect("a verdict");
        serde_json::from_slice(&text).expect("JSON")
    }
}

pub(crate) fn run_command(command: &mut Command) -> CommandOutput {
    let output = command.output().expect("provision runs");
    let lines = String::from_utf8(output.stdout).expect("UTF-8");
    CommandOutput {
        code: output.status.code().expect("no signal"),
        lines: lines
            .lines()
            .map(|line| serde_json::from_str(line).unwrap_or_else(|_| Value::from(line)))
            .collect(),
        errors: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Flips one bit in the middle of a file.
pub(crate) fn flip_bit(path: &Path) {
    let mut bytes = std::fs::read(path).expect("a file");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, bytes).expect("written");
}

/// Runs `provision backup SUBCOMMAND` successfully, and returns its peak memory in bytes.
pub(crate) fn peak_memory(host: &Host, subcommand: &str) -> u64 {
    let mut command = host.backup_command(subcommand);
    let mut process = command.stdout(Stdio::null()).spawn().expect("provision runs");
    let status = format!("/proc/{}/status", process.id());
    let mut peak = 0;
    let exit_status = wait_for("the end of provision", || {
        let text = std::fs::read_to_string(&status).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
        peak = peak.max(kib.unwrap_or(0) << 10);
        process.try_wait().expect("a process")
    });
    assert!(exit_status.success(), "{exit_status}");
    assert!(peak > 0, "the memory was not measured");
    peak
}
