//! Keeps the file [`CHANGED_RECORDS`] for as long as reads refuse a record.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::handle::local_member::LocalMember;
use crate::startup::data_dir::CHANGED_RECORDS;

/// Shorter than the time in which an operator reacts to the damage with a restart.
const INTERVAL: Duration = Duration::from_secs(2);

/// Runs until the future is dropped.
pub(super) async fn keep_marker(member: &LocalMember, data_dir: &Path) {
    let path = data_dir.join(CHANGED_RECORDS);
    let (mut stored, mut has_warned) = (None, false);
    loop {
        let (is_damaged, target) = (member.state().view.has_damaged_records(), path.clone());
        if stored != Some(is_damaged) {
            match spawn_blocking(move || store(&target, is_damaged)).await {
                Ok(Ok(())) => stored = Some(is_damaged),
                Ok(Err(error)) if !has_warned => {
                    has_warned = true;
                    tracing::warn!(path = %path.display(), %error, "cannot store whether records have changed; retrying");
                }
                Ok(Err(_)) | Err(_) => {}
            }
        }
        sleep(INTERVAL).await;
    }
}

fn store(path: &Path, is_damaged: bool) -> io::Result<()> {
    if is_damaged {
        File::create(path)?;
        return File::open(path.parent().expect("a file in the data directory"))?.sync_all();
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
