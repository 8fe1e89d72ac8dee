//! The directory of seeds. `seeds.json` records the secrets of the set, so that a second run writes the same seeds, or
//! refuses if they would differ.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::disk::make_disk;
use super::user_data::{Secrets, SeededHost, check_hosts, render_all};
use crate::cluster_file::HostEntry;
use crate::command::{CommandError, ErrorKind, Hint, rerun, shell_command};
use crate::config::MemberName;
use crate::host::files::lock;
use crate::host::records::state_file;
use crate::host::{HostError, Ownership, file_error, remove_if_present, replace_file};

const RECORD_FILE: &str = "seeds.json";
const SCRATCH_DIR: &str = ".provision-disk";

#[derive(Debug, Serialize, Deserialize)]
struct SetRecord {
    hosts: Vec<String>,
    secrets: Secrets,
    /// The SHA-256 of all user data.
    digest: String,
}

/// The seeds in a directory.
#[derive(Debug)]
pub(crate) struct SeedSet {
    /// Whether the set has new secrets, and so fits no earlier seed.
    pub(crate) is_new: bool,
    /// When the first of the seeds expires, in Unix seconds.
    pub(crate) expires_at: u64,
    pub(crate) hosts: Vec<SeedFiles>,
}

/// The files of one host.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct SeedFiles {
    pub(crate) name: String,
    pub(crate) disk: PathBuf,
    pub(crate) user_data: PathBuf,
    /// The number of SSH keys in the seed.
    pub(crate) ssh_keys: usize,
    /// Whether this run wrote the files.
    pub(crate) written: bool,
}

/// Writes the seeds of `entries` into `dir`, or completes those that are there. `base` is the cluster file's directory.
///
/// # Errors
/// When a setting is invalid, a file cannot be written, or, unless `replace` is set, `dir` has other or expired seeds.
pub(crate) fn write_seeds(
    entries: &[HostEntry],
    base: &Path,
    dir: &Path,
    replace: bool,
    now: u64,
) -> Result<SeedSet, CommandError> {
    // 1. Check everything before anything is written.
    let hosts = check_hosts(entries, base)?;
    let names: Vec<String> = entries.iter().map(|host| host.name.to_string()).collect();
    let mut secrets = Secrets::new(now);
    let mut texts = render_all(&hosts, &mut secrets)?;
    if !dir.exists() {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.map_err(file_error("create", dir.display()))?;
        write_private(&dir.join(".gitignore"), b"*\n")?;
    }
    let _lock = lock::try_lock_dir(dir)?.ok_or_else(|| {
        let cause = format!("another command is writing seeds into {}", dir.display());
        CommandError::new(ErrorKind::Deferred, cause).hint(Hint::text("wait until it has finished"))
    })?;

    // 2. Continue the recorded set, or record a new one after removing the files of the old.
    let is_new = match read_record(dir) {
        Ok(Some(mut record)) if !replace => {
            texts = render_all(&hosts, &mut record.secrets)?;
            refuse_other_set(dir, &record, &hosts, &texts, now)?;
            secrets = record.secrets;
            false
        }
        Err(error) if !replace => return Err(error),
        earlier => {
            let mut old_names = earlier.ok().flatten().map_or_else(Vec::new, |record| record.hosts);
            // The names become paths.
            old_names.retain(|name| MemberName::try_from(name.clone()).is_ok());
            for path in old_names.iter().chain(&names).flat_map(|name| paths(dir, name)) {
                if !replace && path.exists() {
                    let why = format!("{} exists, but is not recorded in {RECORD_FILE}", path.display());
                    return Err(conflict(&why));
                }
                remove_if_present(&path)?;
            }
            let record = SetRecord {
                hosts: names.clone(),
                secrets,
                digest: digest(&texts),
            };
            let bytes = serde_json::to_vec_pretty(&record).expect("it has only plain values");
            write_private(&dir.join(RECORD_FILE), &bytes)?;
            secrets = record.secrets;
            true
        }
    };

    // 3. Write what is missing. A running guest may have its disk open, so complete seeds stay untouched.
    let mut files = Vec::new();
    for ((host, name), text) in hosts.iter().zip(names).zip(&texts) {
        let [disk, user_data] = paths(dir, &name);
        let has_text = std::fs::read(&user_data).is_ok_and(|found| found == text.as_bytes());
        let written = !has_text || !disk.exists();
        if written {
            write_private(&disk, &make_disk(&dir.join(SCRATCH_DIR), &name, text)?)?;
            write_private(&user_data, text.as_bytes())?;
        }
        files.push(SeedFiles {
            name,
            disk,
            user_data,
            ssh_keys: host.settings.ssh_keys.len(),
            written,
        });
    }
    Ok(SeedSet {
        is_new,
        expires_at: first_expiry(&hosts, &secrets),
        hosts: files,
    })
}

fn refuse_other_set(
    dir: &Path,
    record: &SetRecord,
    hosts: &[SeededHost<'_>],
    texts: &[String],
    now: u64,
) -> Result<(), CommandError> {
    let expires_at = first_expiry(hosts, &record.secrets);
    let why = if record.digest != digest(texts) {
        "were written for other hosts, settings or SSH keys".to_owned()
    } else if expires_at <= now {
        format!("expired at {}", timespec::format_utc(expires_at))
    } else {
        return Ok(());
    };
    Err(conflict(&format!("the seeds in {} {why}", dir.display())))
}

fn first_expiry(hosts: &[SeededHost<'_>], secrets: &Secrets) -> u64 {
    hosts.iter().map(|host| secrets.expiry(host)).min().unwrap_or_default()
}

fn read_record(dir: &Path) -> Result<Option<SetRecord>, CommandError> {
    state_file::read(&dir.join(RECORD_FILE)).map_err(|error| match error {
        HostError::DamagedState { path, .. } => conflict(&format!("{path} is damaged")),
        error => error.into(),
    })
}

/// The disk and the user data of a host.
fn paths(dir: &Path, name: &str) -> [PathBuf; 2] {
    ["img", "user-data"].map(|ending| dir.join(format!("{name}.{ending}")))
}

fn digest(texts: &[String]) -> String {
    let digest = Sha256::digest(texts.concat());
    hex::encode(digest)
}

fn write_private(path: &Path, content: &[u8]) -> Result<(), CommandError> {
    Ok(replace_file(path, content, Ownership::current_user(0o600))?)
}

/// The directory has other seeds, from which hosts may have booted.
fn conflict(why: &str) -> CommandError {
    let cause = format!("{why}; nothing was written. New seeds do not fit hosts that booted from the old ones");
    CommandError::refused(cause)
        .hint(Hint::run(
            "change a running cluster with",
            shell_command!["provision", "deploy", "FILE"],
        ))
        .hint(rerun::hint("to start over with all hosts", &["--replace"]))
}
