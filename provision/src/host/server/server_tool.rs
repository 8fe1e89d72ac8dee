//! The tools that come with the server: `holdfast snapshot`, `check`, `hashkv`.
//!
//! Using these tools ensures that a backup or data directory is verified by the same binary that later has to start
//! from it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use provision_base::subprocess::{Subprocess, SubprocessError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::client::{KeyHash, MemberAddress, PeerMember};
use crate::command::{Failure, Hint};
use crate::config::ClusterId;
use crate::host::records::state::Sha256Hex;

/// The server's binary, run for its tools.
#[derive(Clone, Debug)]
pub(crate) struct ServerTool {
    program: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EtcdProcess {
    /// The command line arguments, without the program name.
    pub(crate) arguments: Vec<String>,
    pub(crate) environment: Vec<(String, String)>,
    /// The working directory, for relative paths.
    pub(crate) folder: PathBuf,
}

/// The settings that result from flags, environment and configuration file, as the server reads them. They are keyed by
/// etcd's flag names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct EffectiveSettings {
    pub(crate) settings: BTreeMap<String, String>,
    /// Settings that holdfast accepts and ignores.
    pub(crate) ignored: Vec<String>,
}

/// The output of `holdfast snapshot status` for a valid backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct SnapshotStatus {
    pub(crate) hash: u32,
    pub(crate) revision: u64,
    /// The number of keys that exist.
    #[serde(rename = "totalKey")]
    pub(crate) pairs: u64,
}

/// What the metadata of a backup records about its snapshot.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct SnapshotDigests {
    /// Of the whole file.
    pub(crate) sha256: Sha256Hex,
    /// The number of key-value pairs in all buckets, and their hash.
    pub(crate) pairs: u64,
    pub(crate) content_hash: u32,
    /// Its revision is that of the snapshot. The newest record's may be lower, after a deletion that was compacted.
    pub(crate) key_hash: KeyHash,
}

/// The output of `holdfast snapshot verify`.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct VerifiedSnapshot {
    /// Of the whole file.
    pub(crate) sha256: Sha256Hex,
    pub(crate) revision: u64,
    /// The number of keys that exist.
    pub(crate) keys: u64,
    /// The term and the index of the last entry. The term is 0 if it is unknown.
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// The output of `holdfast check` for a valid data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CheckSummary {
    /// The number of existing keys.
    pub(crate) keys: u64,
    pub(crate) revision: u64,
}

/// What an export combines with the member's files.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ExportWith<'a> {
    Nothing,
    /// Nothing, and no snapshot is written.
    PositionOnly,
    /// Likewise, and the summary has the users.
    Users,
    /// A directory with the archived segments that follow its log.
    Archive(&'a Path),
    /// A snapshot in place of its damaged database.
    Database(&'a Path),
    /// Nothing or such a directory, in place of its missing or damaged log.
    NoLog(Option<&'a Path>),
}

/// The output of `holdfast snapshot export`.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct ExportSummary {
    /// Only the member's log has it.
    pub(crate) cluster_id: Option<ClusterId>,
    /// The term, the index and the revision of the last entry.
    pub(crate) term: u64,
    pub(crate) index: u64,
    pub(crate) revision: u64,
    /// The same for the last entry that is known to be committed.
    pub(crate) committed_index: u64,
    pub(crate) committed_revision: u64,
    pub(crate) is_voter: bool,
    pub(crate) other_voters: Vec<String>,
    /// The records that differ from their checksums.
    pub(crate) damage: Option<String>,
    /// Only on request, and only if they are intact.
    pub(crate) users: Option<AuthRecords>,
}

/// The users and roles of a database, with the hashes of their passwords. Only the server's tools decode the records.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct AuthRecords {
    is_enabled: bool,
    revision: u64,
    pub(crate) users: BTreeMap<String, String>,
    roles: BTreeMap<String, String>,
}

impl AuthRecords {
    pub(crate) fn gives_same_access_as(&self, other: &AuthRecords) -> bool {
        (self.is_enabled, &self.users, &self.roles) == (other.is_enabled, &other.users, &other.roles)
    }
}

/// Omits the records.
impl std::fmt::Debug for AuthRecords {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("AuthRecords").finish_non_exhaustive()
    }
}

/// The inputs for a new data directory.
#[derive(Clone, Debug)]
pub(crate) struct RestoreOptions<'a> {
    pub(crate) snapshot: &'a Path,
    /// False for the database file of a member. Of any other file only the hash is compared, so check the result.
    pub(crate) has_hash: bool,
    pub(crate) data_dir: &'a Path,
    pub(crate) wal_dir: Option<&'a Path>,
    pub(crate) name: &'a str,
    /// The members of the new cluster, as `NAME=URL,...`.
    pub(crate) initial_cluster: &'a str,
    /// This member's advertised peer URLs, as `URL,...`.
    pub(crate) advertised: &'a str,
    pub(crate) token: &'a str,
    /// The amount to add to the revision. The history below the new revision is then marked as compacted.
    pub(crate) bump: Option<u64>,
    /// They replace those of the snapshot.
    pub(crate) users: Option<&'a AuthRecords>,
}

/// The output of `holdfast snapshot replay`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct ReplaySummary {
    pub(crate) revision: u64,
    /// The index of the last log entry in the resulting snapshot.
    pub(crate) index: u64,
    /// Its term; 0 if that is unknown.
    #[serde(default)]
    pub(crate) term: u64,
    /// The number of keys that exist.
    pub(crate) keys: u64,
    /// The number of entries that were applied to the backup.
    pub(crate) entries: u64,
    /// The timestamp of the last applied entry, in Unix seconds.
    pub(crate) last: Option<u64>,
}

/// A backup, and a directory with the log segments that follow it.
#[derive(Clone, Debug)]
pub(crate) struct LogSources {
    pub(crate) backup: PathBuf,
    /// A Unix time; the backup contains no entry with a later timestamp.
    pub(crate) backup_time: u64,
    pub(crate) log: PathBuf,
}

impl LogSources {
    fn arguments(&self) -> [OsString; 4] {
        let time = format!("--backup-time=@{}", self.backup_time);
        [time.into(), "--log".into(), (&self.log).into(), (&self.backup).into()]
    }
}

/// The arguments of `holdfast snapshot history`. Times are in seconds since 1970.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HistoryQuery<'a> {
    pub(crate) key: &'a str,
    /// Whether to match all keys that begin with `key`.
    pub(crate) is_prefix: bool,
    pub(crate) since: u64,
    /// The end of the time range; `None` for the end of the log.
    pub(crate) until: Option<u64>,
    pub(crate) in_json: bool,
}

/// Why a tool returned no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ToolError {
    #[error(transparent)]
    Child(#[from] SubprocessError),
    /// The tool succeeded, but its output could not be parsed.
    #[error("unexpected output of {command}: {printed:?}")]
    UnexpectedOutput { command: String, printed: String },
}

impl Failure for ToolError {
    fn hints(&self) -> Vec<Hint> {
        match self {
            ToolError::UnexpectedOutput { .. } => vec![Hint::text("use the holdfast that came with this provision")],
            ToolError::Child(_) => Vec::new(),
        }
    }
}

impl ToolError {
    /// What the tool has found, without its command line and its advice.
    pub(crate) fn finding(&self) -> String {
        match self {
            ToolError::Child(SubprocessError::Failed { message, .. }) => {
                message.split("; ").next().unwrap_or(message).to_owned()
            }
            other => other.to_string(),
        }
    }

    /// Whether the tool found damage, as opposed to a failure of the tool itself.
    pub(crate) fn is_corruption(&self) -> bool {
        matches!(self, ToolError::Child(SubprocessError::Failed { code: Some(3), .. }))
    }
}

impl ServerTool {
    pub(crate) fn new(program: &Path) -> ServerTool {
        ServerTool {
            program: program.to_owned(),
        }
    }

    pub(crate) fn program(&self) -> &Path {
        &self.program
    }

    /// Opens a backup, verifies its hash and pages, and counts the keys that exist.
    ///
    /// # Errors
    /// When the backup is damaged, or the tool cannot be run.
    pub(crate) fn current_status(&self, file: &Path, timeout: Duration) -> Result<SnapshotStatus, ToolError> {
        self.json(&["snapshot", "status", "--current-keys", "-w", "json"], file, timeout)
    }

    /// Verifies a backup's hash, pages, records and checksums, and counts its keys.
    ///
    /// # Errors
    /// When the backup is damaged, or the tool cannot be run.
    pub(crate) fn verify_snapshot(&self, file: &Path, timeout: Duration) -> Result<VerifiedSnapshot, ToolError> {
        self.json(&["snapshot", "verify"], file, timeout)
    }

    /// Like [`ServerTool::verify_snapshot`], but returns what the metadata of a new backup records.
    pub(crate) fn digest_snapshot(&self, file: &Path, timeout: Duration) -> Result<SnapshotDigests, ToolError> {
        self.json(&["snapshot", "verify", "--hashes"], file, timeout)
    }

    /// The users and roles of a database file or backup.
    pub(crate) fn users(&self, file: &Path, timeout: Duration) -> Result<AuthRecords, ToolError> {
        self.json(&["snapshot", "status", "--users"], file, timeout)
    }

    /// Hashes the keys of a database file or backup, up to the given revision or else up to the newest revision.
    ///
    /// # Errors
    /// When the file is damaged, or the tool cannot be run.
    pub(crate) fn key_hash(&self, file: &Path, revision: Option<u64>, timeout: Duration) -> Result<KeyHash, ToolError> {
        let revision = revision.unwrap_or(0).to_string();
        self.json(&["hashkv", "-w", "json", "--rev", &revision], file, timeout)
    }

    /// The settings of an etcd process, from its flags, environment and configuration file.
    ///
    /// # Errors
    /// When holdfast does not know a setting, or the tool cannot be run.
    pub(crate) fn settings(&self, process: &EtcdProcess, timeout: Duration) -> Result<EffectiveSettings, ToolError> {
        let variables = process.environment.iter().filter(|(name, _)| name.starts_with("ETCD_"));
        let printed = self
            .child(timeout)
            .envs(variables.cloned())
            .dir(&process.folder)
            .args(["settings", "--json", "--"])
            .args(&process.arguments)
            .run()?
            .stdout_text();
        parse_json("holdfast settings", printed)
    }

    /// The names of some keys of etcd's v2 API in these directories; empty if there are none. etcd may be running.
    ///
    /// # Errors
    /// When the log cannot be read.
    pub(crate) fn v2_keys(
        &self,
        data_dir: &Path,
        wal_dir: Option<&Path>,
        timeout: Duration,
    ) -> Result<String, ToolError> {
        let mut check = self
            .child(timeout)
            .args(["check", "--v2-keys", "--data-dir"])
            .arg(data_dir);
        if let Some(wal_dir) = wal_dir {
            check = check.arg("--wal-dir").arg(wal_dir);
        }

        // etcd may remove a segment during the read, or be in the middle of an append.
        Ok(check.clone().run().or_else(|_| check.run())?.text())
    }

    /// The settings in the text of a configuration file.
    ///
    /// # Errors
    /// As [`ServerTool::settings`].
    pub(crate) fn file_settings(&self, text: &str, timeout: Duration) -> Result<EffectiveSettings, ToolError> {
        let arguments = ["settings", "--json", "--", "--config-file=/dev/stdin"];
        let printed = self.child(timeout).args(arguments).input(text).run()?.stdout_text();
        parse_json("holdfast settings", printed)
    }

    /// Reads every page, record and checksum of a stopped member's data.
    ///
    /// # Errors
    /// When the data is damaged, or the tool cannot be run.
    pub(crate) fn check(
        &self,
        data_dir: &Path,
        wal_dir: Option<&Path>,
        timeout: Duration,
    ) -> Result<CheckSummary, ToolError> {
        let printed = self.check_command(data_dir, wal_dir, timeout).run()?.stdout_text();
        parse_check(&printed).ok_or_else(|| ToolError::UnexpectedOutput {
            command: "holdfast check".to_owned(),
            printed,
        })
    }

    /// Runs the checks of a restore on a snapshot.
    pub(crate) fn check_snapshot(&self, file: &Path, timeout: Duration) -> Result<(), ToolError> {
        self.child(timeout).arg("check").arg(file).run()?;
        Ok(())
    }

    /// Returns the level of a running cluster, such as `3.7`. If `new` is given, sets the level first. The result is
    /// empty while the members have not agreed on a level.
    ///
    /// # Errors
    /// When a member needs another level, or the tool cannot be run.
    pub(crate) fn level(
        &self,
        endpoint: &MemberAddress,
        new: Option<&str>,
        timeout: Duration,
    ) -> Result<String, ToolError> {
        #[derive(Deserialize)]
        struct LevelOutput {
            level: String,
        }
        let child = self
            .child(timeout)
            .args(["level", "-w", "json"])
            .args(connection_flags(endpoint));
        let printed = child.args(new).run()?.stdout_text();
        Ok(parse_json::<LevelOutput>("holdfast level", printed)?.level)
    }

    /// Replays the log onto a backup, up to a given time or to the end of the log, and writes the resulting snapshot to
    /// `output`.
    ///
    /// # Errors
    /// When entries are missing, something is damaged, or the tool cannot be run.
    pub(crate) fn replay(
        &self,
        sources: &LogSources,
        until: Option<u64>,
        output: &Path,
        timeout: Duration,
    ) -> Result<ReplaySummary, ToolError> {
        let child = self.child(timeout).args(["snapshot", "replay", "-w", "json"]);
        let until = until.map_or("latest".to_owned(), |second| format!("@{second}"));
        let child = child.args(["--until", &until, "--output"]).arg(output);
        let printed = child.args(sources.arguments()).run()?.stdout_text();
        parse_json("holdfast snapshot replay", printed)
    }

    /// The changes of keys in the log after a backup, as the tool prints them.
    ///
    /// # Errors
    /// When entries are missing, something is damaged, or the tool cannot be run.
    pub(crate) fn history(
        &self,
        sources: &LogSources,
        query: &HistoryQuery<'_>,
        timeout: Duration,
    ) -> Result<String, ToolError> {
        let form = if query.in_json { "json" } else { "simple" };
        let child = self
            .child(timeout)
            .args(["snapshot", "history", "-w", form])
            .args(query.is_prefix.then_some("--prefix"))
            .args(["--since".to_owned(), format!("@{}", query.since)]);
        let until = query.until.map(|until| format!("--until=@{until}"));
        let child = child.args(until).args(sources.arguments());
        Ok(child.args(["--", query.key]).run()?.stdout_text())
    }

    /// Runs `holdfast undo --from-snapshot` on the operator's terminal, with the operator's `ETCDCTL_USER`. Returns the
    /// tool's exit code.
    ///
    /// # Errors
    /// When the tool cannot be run.
    pub(crate) fn undo(
        &self,
        member: &MemberAddress,
        snapshot: &Path,
        arguments: &[String],
    ) -> Result<Option<i32>, ToolError> {
        let status = Command::new(&self.program)
            // Only `provision --json` selects the format.
            .env_remove("ETCDCTL_WRITE_OUT")
            .args(["undo", "--from-snapshot"])
            .arg(snapshot)
            .args(connection_flags(member))
            .args(arguments)
            .status();
        let program = self.program.to_string_lossy().into_owned();
        Ok(status
            .map_err(|source| SubprocessError::SpawnFailed { program, source })?
            .code())
    }

    /// The revision of the newest record in a stopped member's database.
    ///
    /// # Errors
    /// When that record cannot be read, or the tool cannot be run.
    pub(crate) fn stored_revision(&self, data_dir: &Path, timeout: Duration) -> Result<u64, ToolError> {
        let child = self.child(timeout).args(["inspect", "--data-dir"]).arg(data_dir);
        parse_json("holdfast inspect revision", child.arg("revision").run()?.stdout_text())
    }

    /// All members listed in a stopped member's data, including the stopped member itself.
    ///
    /// # Errors
    /// When the data cannot be read, or the tool cannot be run.
    pub(crate) fn peers(&self, data_dir: &Path, timeout: Duration) -> Result<Vec<PeerMember>, ToolError> {
        let child = self.child(timeout).arg("inspect").arg("--data-dir");
        let printed = child.arg(data_dir).args(["bucket", "members"]).run()?;
        parse_peers(&printed.stdout_text()).ok_or_else(|| ToolError::UnexpectedOutput {
            command: "holdfast inspect bucket members".to_owned(),
            printed: printed.stdout_text(),
        })
    }

    /// Saves a member's database with its whole log applied.
    pub(crate) fn export(
        &self,
        data_dir: &Path,
        wal_dir: Option<&Path>,
        with: ExportWith<'_>,
        output: &Path,
        timeout: Duration,
    ) -> Result<ExportSummary, ToolError> {
        let mut child = self
            .child(timeout)
            .args(["snapshot", "export", "--data-dir"])
            .arg(data_dir)
            .args(matches!(with, ExportWith::NoLog(_)).then_some("--without-wal"))
            .args(matches!(with, ExportWith::PositionOnly | ExportWith::Users).then_some("--position-only"))
            .args(matches!(with, ExportWith::Users).then_some("--users"));
        let addition = match with {
            ExportWith::Nothing | ExportWith::PositionOnly | ExportWith::Users | ExportWith::NoLog(None) => None,
            ExportWith::Archive(dir) | ExportWith::NoLog(Some(dir)) => Some(("--log", dir)),
            ExportWith::Database(file) => Some(("--database", file)),
        };
        for (flag, path) in [
            wal_dir.map(|dir| ("--wal-dir", dir)),
            addition,
            Some(("--output", output)),
        ]
        .into_iter()
        .flatten()
        {
            child = child.arg(flag).arg(path);
        }
        parse_json("holdfast snapshot export", child.run()?.stdout_text())
    }

    fn check_command(&self, data_dir: &Path, wal_dir: Option<&Path>, timeout: Duration) -> Subprocess {
        let command = self.child(timeout).args(["check", "--data-dir"]).arg(data_dir);
        match wal_dir {
            Some(wal_dir) => command.arg("--wal-dir").arg(wal_dir),
            None => command,
        }
    }

    /// Creates a data directory from a backup. The directory is created either completely or not at all.
    ///
    /// # Errors
    /// When the backup is damaged, the disk is full, or the tool cannot be run.
    pub(crate) fn rebuild(&self, rebuild: &RestoreOptions<'_>, timeout: Duration) -> Result<(), ToolError> {
        let mut child = self
            .child(timeout)
            .args(["snapshot", "restore"])
            .arg(rebuild.snapshot)
            .arg("--data-dir")
            .arg(rebuild.data_dir)
            .args(["--name", rebuild.name])
            .args(["--initial-cluster", rebuild.initial_cluster])
            .args(["--initial-advertise-peer-urls", rebuild.advertised])
            .args(["--initial-cluster-token", rebuild.token])
            .arg(if rebuild.has_hash {
                "--verified"
            } else {
                "--skip-hash-check"
            });
        if let Some(wal_dir) = rebuild.wal_dir {
            child = child.arg("--wal-dir").arg(wal_dir);
        }
        if let Some(bump) = rebuild.bump {
            child = child
                .arg("--bump-revision")
                .arg(bump.to_string())
                .arg("--mark-compacted");
        }
        if let Some(users) = rebuild.users {
            child = child
                .arg("--users")
                .input(serde_json::to_vec(users).expect("strings serialize"));
        }
        child.run()?;
        Ok(())
    }

    fn json<T: DeserializeOwned>(&self, arguments: &[&str], file: &Path, timeout: Duration) -> Result<T, ToolError> {
        let child = self.child(timeout).args(arguments).arg(file);
        let printed = child.run()?.stdout_text();
        parse_json(&format!("holdfast {}", arguments.join(" ")), printed)
    }

    fn child(&self, timeout: Duration) -> Subprocess {
        let program = self.program.to_string_lossy().into_owned();
        // The tools would interpret the server's environment variables as their own flags, so those variables are
        // hidden.
        Subprocess::new(program).without_variables("ETCD").timeout(timeout)
    }
}

fn parse_json<T: DeserializeOwned>(command: &str, printed: String) -> Result<T, ToolError> {
    serde_json::from_str(&printed).map_err(|_| ToolError::UnexpectedOutput {
        command: command.to_owned(),
        printed,
    })
}

fn connection_flags(member: &MemberAddress) -> Vec<OsString> {
    // The tools verify the name in their endpoint.
    let url = member.advertised.first().unwrap_or(&member.url);
    let mut flags = vec!["--endpoints".into(), url.to_string().into()];
    if let Some(tls) = &member.tls {
        flags.extend(["--cacert".into(), (&tls.ca_file).into()]);
        if let Some((certificate, key)) = &tls.pair {
            flags.extend(["--cert".into(), certificate.into(), "--key".into(), key.into()]);
        }
    }
    flags
}

/// Parses `keys       7 exist, in 9 records; revision 12, never compacted`.
fn parse_check(printed: &str) -> Option<CheckSummary> {
    let line = printed.lines().find_map(|line| line.strip_prefix("keys "))?;
    let (keys, rest) = line.trim_start().split_once(" exist,")?;
    let (_, rest) = rest.split_once("; revision ")?;
    let (revision, _) = rest.split_once(',')?;
    Some(CheckSummary {
        keys: keys.parse().ok()?,
        revision: revision.parse().ok()?,
    })
}

/// Parses lines such as `8211f1d0f64f3269 = {"id":1,"peerURLs":["http://10.0.0.1:2380"],"name":"n1"}`.
fn parse_peers(printed: &str) -> Option<Vec<PeerMember>> {
    let parse = |line: &str| serde_json::from_str(line.split_once(" = ")?.1).ok();
    printed.lines().map(parse).collect()
}

/// The command line of a server.
pub(crate) fn server_arguments(flags: &[(&str, &str)]) -> Vec<OsString> {
    flags
        .iter()
        .map(|(flag, value)| OsString::from(format!("--{flag}={value}")))
        .collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The server binary that was built with these tests, or the one that `HOLDFAST_BIN` names.
    pub(crate) fn built() -> ServerTool {
        ServerTool::new(&holdfast_tests::tools::holdfast())
    }

    #[test]
    fn database_check_output_yields_key_count_and_revision_unless_malformed() {
        let text = "/x is sound\npages      3 in use and 1 free, of 4096 bytes; 12 pairs in all buckets\nkeys       7 exist, in 9 records; revision 12, never compacted\nleases     0, with 0 keys\n";
        let expected = CheckSummary { keys: 7, revision: 12 };
        assert_eq!(parse_check(text), Some(expected));
        for malformed in ["", "keys       x exist, in 9 records; revision 12, x", "keys 1"] {
            assert_eq!(parse_check(malformed), None, "{malformed:?}");
        }
    }
}
