//! Replaces a member's data with a snapshot, and keeps the data that it replaces.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::backup::{BackupError, check_free_space, format_compact, remove_tree};
use crate::clock::{self, Deadline};
use crate::command::CommandError;
use crate::config::{ByteSize, ClusterId, MemberId, cluster_id_from_flags};
use crate::desired::DirKind;
use crate::desired::space::{DATABASE_STEP, FileSystem};
use crate::host::server::server_tool::AuthRecords;
use crate::host::{MemberDirs, RestoreOptions, ServerTool, chown_like, exchange, file_error, sync_parent, tree_bytes};

/// Directory of the member's data, inside the data directory.
const MEMBER: &str = "member";
/// The directory into which a backup is restored. It is on the same file system as the member's data.
const RESTORED: &str = "restored";
/// Suffixes of directories that the server's tool is still writing.
const UNFINISHED_SUFFIXES: [&str; 2] = ["restoring", "restoring.tmp"];
/// Pause before another attempt to find a free name.
const NAME_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The free space required in addition to the database's size. This is more than enough for the first WAL segment, that
/// segment's copy in the database, and the membership data.
const FREE_SPACE_MARGIN: ByteSize = ByteSize::from_mib(128);

/// The member to create from a backup.
#[derive(Clone, Debug)]
pub(crate) struct NewMember<'a> {
    pub(crate) name: &'a str,
    pub(crate) initial_cluster: &'a str,
    pub(crate) advertised: &'a str,
    pub(crate) token: &'a str,
    pub(crate) bump: Option<u64>,
    /// They replace those of the backup.
    pub(crate) users: Option<&'a AuthRecords>,
}

impl NewMember<'_> {
    pub(crate) fn member_id(&self) -> MemberId {
        // The server counts a repeated URL only once.
        let peer_urls: BTreeSet<&str> = self.advertised.split(',').collect();
        MemberId::from_peer_urls(&Vec::from_iter(peer_urls), self.token)
    }

    pub(crate) fn cluster_id(&self) -> ClusterId {
        cluster_id_from_flags(self.initial_cluster, self.token)
    }
}

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RestoreOutcome {
    pub(crate) revision: u64,
    pub(crate) keys: u64,
    /// Where the previous data was moved; empty if there was none.
    pub(crate) kept: Vec<PathBuf>,
}

/// The free space that [`restore_from_backup`] requires for a snapshot of `size`.
pub(crate) fn space_to_restore(size: ByteSize) -> ByteSize {
    size.plus(FREE_SPACE_MARGIN).plus(DATABASE_STEP)
}

/// The bytes that [`restore_from_backup`] has in `data`, once it has removed the files of an interrupted run.
pub(crate) fn space_for_restore(data: &Path) -> Result<u64, BackupError> {
    let restored = data.join(RESTORED);
    let unfinished = UNFINISHED_SUFFIXES.map(|end| restored.with_added_extension(end));
    let mut bytes = FileSystem::of(data)?.available.bytes();
    for leftover in unfinished.iter().chain([&restored]).filter(|path| path.exists()) {
        bytes += tree_bytes(leftover)?;
    }
    Ok(bytes)
}

/// Restores the backup next to the data of the stopped member, checks the restored data, and exchanges the old and the
/// restored data in one step. An interrupted restore can be run again. `snapshot` may be the member's own database.
/// `adjust` may change the restored data before the check.
///
/// # Errors
/// When a step fails. Until the last step, the member's data is unchanged.
pub(crate) fn restore_from_backup(
    dirs: MemberDirs<'_>,
    snapshot: &Path,
    new: &NewMember<'_>,
    tool: &ServerTool,
    deadline: Deadline,
    adjust: impl FnOnce(MemberDirs<'_>) -> Result<(), CommandError>,
) -> Result<RestoreOutcome, CommandError> {
    let MemberDirs { data, wal } = dirs;
    // 1. Restore next to the present data.
    let restored = data.join(RESTORED);
    let restored_wal = wal.map(|wal| wal.join(RESTORED));
    for leftover in std::iter::once(&restored).chain(&restored_wal) {
        remove_tree(leftover)?;
        for end in UNFINISHED_SUFFIXES {
            remove_tree(&leftover.with_added_extension(end))?;
        }
    }
    let size = std::fs::metadata(snapshot).map_err(file_error("examine", snapshot.display()))?;
    check_free_space(data, ByteSize::from_bytes(size.len()).plus(FREE_SPACE_MARGIN))?;
    tool.rebuild(
        &RestoreOptions {
            snapshot,
            has_hash: snapshot != dirs.database(),
            data_dir: &restored,
            wal_dir: restored_wal.as_deref(),
            name: new.name,
            initial_cluster: new.initial_cluster,
            advertised: new.advertised,
            token: new.token,
            bump: new.bump,
            users: new.users,
        },
        deadline.remaining(),
    )
    .map_err(BackupError::Tool)?;
    adjust(MemberDirs {
        data: &restored,
        wal: restored_wal.as_deref(),
    })?;
    // 2. Check the restored data, and change its owner to the member's user.
    let checked = tool
        .check(&restored, restored_wal.as_deref(), deadline.remaining())
        .map_err(BackupError::Tool)?;
    chown_like(&restored, data)?;
    if let (Some(restored_wal), Some(wal)) = (&restored_wal, wal) {
        chown_like(restored_wal, wal)?;
    }
    // 3. Exchange the old and the restored data. If the old log is in a separate directory, it is moved away first,
    // starting with its oldest segment: no server starts on a database without its log. The restored data is first
    // renamed to the path under which the old data will be kept, so that the exchange puts both at their final paths.
    let (archive, stamp) = unique_timestamped_path(|stamp| data.join(format!("{MEMBER}.removed-{stamp}")));
    std::fs::rename(restored.join(MEMBER), &archive).map_err(file_error("rename to", archive.display()))?;
    let mut kept = Vec::new();
    if let (Some(restored_wal), Some(wal)) = (&restored_wal, wal) {
        kept.extend(archive_log(wal, &stamp)?);
        exchange(&archive, &data.join(MEMBER))?;
        for segment in segments(restored_wal)? {
            move_into(&segment, wal)?;
        }
        remove_tree(restored_wal)?;
    } else {
        exchange(&archive, &data.join(MEMBER))?;
    }
    if archive.exists() {
        kept.push(archive);
    }
    remove_tree(&restored)?;
    sync_parent(&restored)?;
    Ok(RestoreOutcome {
        revision: checked.revision,
        keys: checked.keys,
        kept,
    })
}

/// Returns an unused path that contains the current timestamp, and that timestamp. Retries if the path exists, because
/// two runs may start within the same second.
fn unique_timestamped_path(path: impl Fn(&str) -> PathBuf) -> (PathBuf, String) {
    loop {
        let stamp = format_compact(clock::unix_seconds());
        let path = path(&stamp);
        if !path.exists() {
            return (path, stamp);
        }
        std::thread::sleep(NAME_RETRY_DELAY);
    }
}

/// The WAL's segment files, oldest first: their names start with their sequence number.
fn segments(wal: &Path) -> Result<Vec<PathBuf>, BackupError> {
    let mut files = DirKind::Wal.content(wal)?.own;
    files.retain(|path| path.is_file());
    Ok(files)
}

fn archive_log(wal: &Path, stamp: &str) -> Result<Option<PathBuf>, BackupError> {
    let files = segments(wal)?;
    if files.is_empty() {
        return Ok(None);
    }
    let archive = wal.join(format!("removed-{stamp}"));
    std::fs::create_dir(&archive).map_err(file_error("create", archive.display()))?;
    for file in files {
        move_into(&file, &archive)?;
    }
    Ok(Some(archive))
}

fn move_into(file: &Path, dir: &Path) -> Result<(), BackupError> {
    let target = dir.join(file.file_name().unwrap_or_default());
    std::fs::rename(file, &target).map_err(file_error("rename to", target.display()))?;
    Ok(sync_parent(&target)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit_code::Exit;

    #[test]
    fn failed_adjustment_leaves_the_data_in_place() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (data, database) = (dir.path(), dir.path().join("member/db"));
        std::fs::create_dir(data.join(MEMBER)).expect("a directory");
        std::fs::write(&database, "old").expect("a file");
        let new = NewMember {
            name: "n1",
            initial_cluster: "n1=http://127.0.0.1:2380",
            advertised: "http://127.0.0.1:2380",
            token: "token",
            bump: None,
            users: None,
        };

        let restored = restore_from_backup(
            MemberDirs { data, wal: None },
            &database,
            &new,
            &ServerTool::new(Path::new("/bin/true")),
            Deadline::within(Duration::from_secs(60)),
            |_| Err(CommandError::refused("revoked users")),
        );
        assert_eq!(restored.expect_err("refused").exit(), Exit::RefusedForSafety);
        assert_eq!(std::fs::read(database).expect("kept"), b"old");
    }
}
