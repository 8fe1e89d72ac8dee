//! The whole output of the main commands, so that a review sees every change of their text. `UPDATE_GOLDEN=1` rewrites
//! the files in `transcripts`.
//!
//! These commands need neither root nor a running systemd. The output of `deploy` is in `snapshots`.

mod transcript;

use std::fmt::Write;
use std::path::PathBuf;
use std::process::Command;

use prerequisites::require;

/// Commands that run in one temporary directory, and what they have printed.
struct Transcript {
    dir: tempfile::TempDir,
    text: String,
}

impl Transcript {
    /// Begins with `tree`, the smallest root file system that systemd's tools accept.
    fn new() -> Transcript {
        let transcript = Transcript {
            dir: tempfile::tempdir().expect("temporary directory"),
            text: String::new(),
        };
        for dir in [
            "tree/etc/systemd/system",
            "tree/usr/bin",
            "tree/var/lib",
            "backups",
            "state",
        ] {
            std::fs::create_dir_all(transcript.path(dir)).expect("directory");
        }
        transcript.create("tree/usr/lib/systemd/system/multi-user.target", "[Unit]\n");
        transcript
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn create(&self, name: &str, content: &str) {
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("directory");
        std::fs::write(path, content).expect("file");
    }

    /// Writes a file, as a visible part of the transcript.
    fn edit(&mut self, name: &str, content: &str) {
        self.create(name, content);
        writeln!(self.text, "$ cat >'{name}'\n{content}").expect("a string");
    }

    /// Runs `provision` with the words of `line`.
    fn run(&mut self, line: &str) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_provision"));
        command.args(line.split(' ')).current_dir(self.dir.path());
        let dir = self.dir.path().to_str().expect("UTF-8");
        self.text += &transcript::record(line, &mut command, |printed| printed.replace(dir, "DIR"));
    }

    #[track_caller]
    fn check(self, name: &str) {
        transcript::check(name, &self.text);
    }
}

const CONFIG: &str = "tree/etc/holdfast/provision.toml";

#[test]
fn help_and_explanations_match_their_transcript() {
    let mut transcript = Transcript::new();
    for line in [
        "--help",
        "bootstrap --help",
        "apply --help",
        "status --help",
        "restore --help",
        "backup --help",
        "explain 4",
        "explain storage.quota",
        "explain storage.qouta",
    ] {
        transcript.run(line);
    }
    transcript.check("help");
}

#[test]
fn refused_command_lines_match_their_transcript() {
    let mut transcript = Transcript::new();
    transcript.edit(
        "plain.toml",
        "profile = \"dev\"\nlisten.accept_unauthenticated = true\n",
    );
    transcript.edit("typo.toml", "[storage]\nqouta = \"1GiB\"\n");
    transcript.edit("three.toml", "[deploy]\n[[hosts]]\nname = \"db-1\"\n");
    for line in [
        "render --config three.toml --out files",
        "status --config three.toml",
        "bootstrap --root tree",
        "status --root tree",
        "join --root tree",
        "pki init --root tree",
        "backup list --dir backups --root tree",
        "deploy cluster.toml --profile dev",
        "deploy missing.toml",
        "restore --cluster cluster.toml",
        "explain 4 --config plain.toml",
        "plan --config missing.toml",
        "plan --config missing.toml --json",
        "bootstrap --plan --config typo.toml",
        "pki init --config plain.toml",
        "token list --config plain.toml",
        "backup create --config plain.toml --state-dir missing",
        "backup create --config plain.toml --state-dir missing --json",
        "backup verify --config plain.toml --state-dir state --dir backups",
        "backup prune --config plain.toml --state-dir state --dir backups --plan",
    ] {
        transcript.run(line);
    }
    transcript.check("refusals");
}

#[test]
fn render_of_a_cluster_matches_its_transcript() {
    let mut transcript = Transcript::new();
    transcript.edit(
        "common.toml",
        "storage.quota = \"1GiB\"\ndeploy.packages = [\"holdfast.deb\"]\n",
    );
    let staging = "like = \"common.toml\"\n[[hosts]]\nname = \"db-1\"\naddress = \"10.0.0.1\"\n";
    transcript.edit("staging.toml", staging);
    transcript.run("render --cluster staging.toml --show-origin");
    for common in [
        "storage.quota = \"32GiB\"\n",
        "tls.mode = \"off\"\nbackup.on_calendar = \"*-02-30\"\n",
    ] {
        transcript.edit("common.toml", common);
        transcript.run("render --cluster staging.toml --out rendered");
    }
    transcript.check("render");
}

#[test]
fn first_plan_matches_its_transcript() {
    let mut transcript = Transcript::new();
    transcript.run("apply --root tree --plan");
    transcript.edit(CONFIG, "profile = \"dev\"\nstorage.quota = \"1GiB\"\n");
    transcript.run("render --root tree --show-origin");
    transcript.run("plan --root tree --json");
    transcript.check("plan");
}

#[test]
fn prefix_with_an_asterisk_is_accepted_with_a_warning() {
    for line in ["render --root tree --show-origin", "plan --root tree"] {
        let mut transcript = Transcript::new();
        transcript.create(
            CONFIG,
            "[[clients]]\nname = 'web'\nread = ['/a/']\nwrite = ['/web/*']\n",
        );
        transcript.run(line);
        let text = transcript.text;
        assert_eq!(text.matches("is no wildcard").count(), 1, "{text}");
        assert!(!text.contains("error"), "{text}");
    }
}

#[test]
#[ignore = "needs systemctl and systemd-sysusers"]
fn plans_and_their_execution_match_their_transcript() {
    require!("systemctl", "systemd-sysusers");
    let mut transcript = Transcript::new();
    transcript.run("apply --root tree");
    transcript.run("plan --root tree");

    transcript.edit(CONFIG, "storage.quota = \"1GiB\"\ndefrag.enabled = false\n");
    transcript.run("plan --root tree");
    transcript.run("plan --root tree --json");

    transcript.edit(CONFIG, "backup.retention = { hourly = 0, daily = 1, weekly = 0 }\n");
    transcript.run("plan --root tree");
    transcript.run("apply --root tree");

    transcript.edit(CONFIG, "storage.quota = \"lots\"\n");
    transcript.run("apply --root tree");

    transcript.edit(CONFIG, "node.data_dir = \"/srv/new data\"\n");
    transcript.edit("tree/var/lib/holdfast/member/snap/db", "");
    transcript.run("apply --root tree");
    transcript.check("apply");
}
