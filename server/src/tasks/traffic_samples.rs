//! Samples the recent traffic and the served users, and keeps the users across restarts.
//!
//! ```text
//! member/served-users    a JSON object with a StoredUser for each name
//! ```
//!
//! Without that file, a restart would hide an application that is locked out, and a nightly job that runs soon after it
//! would look like one that never pauses. The file is optional: a failed read or write is only logged.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use crate::handle::local_member::LocalMember;
use crate::sys::clock;
use crate::telemetry::recent_traffic::Sample;
use crate::telemetry::served_users::{PAUSE_MAX, StoredUser};

const INTERVAL: Duration = Duration::from_secs(5);
const _: () = assert!(4 * INTERVAL.as_secs() <= PAUSE_MAX.as_secs());
/// The lateness of a timer with this period shows for how long the process has not run.
const TICK: Duration = Duration::from_millis(500);
/// A busy machine can delay a timer by this much without harm to the clients.
const LATENESS_MAX: Duration = Duration::from_millis(250);

type StoredUsers = BTreeMap<String, StoredUser>;

/// Runs until the future is dropped.
pub(crate) async fn run(member: &LocalMember, data_dir: &Path) {
    // A stalled disk must not delay the samples.
    tokio::join!(take_samples(member), store_users(member, data_dir));
}

pub(crate) fn current_sample(member: &LocalMember) -> Sample {
    let outcomes = &member.metrics.requests.outcomes;
    let peers = member.transport.peer_traffic();
    member.metrics.traffic.take(clock::monotonic(), outcomes, peers)
}

async fn take_samples(member: &LocalMember) {
    loop {
        member.metrics.traffic.push(current_sample(member));
        member.metrics.served_users.sample(clock::monotonic());

        let next_sample = clock::monotonic() + INTERVAL;
        while clock::monotonic() < next_sample {
            let due = clock::monotonic() + TICK;
            tokio::time::sleep(TICK).await;
            let lateness = clock::monotonic().saturating_duration_since(due);
            if lateness > LATENESS_MAX {
                member.metrics.traffic.add_pause(lateness);
            }
        }
    }
}

async fn store_users(member: &LocalMember, data_dir: &Path) {
    let (path, users) = (data_dir.join("member/served-users"), &member.metrics.served_users);
    let source = path.clone();
    let mut stored = StoredUsers::new();
    match tokio::task::spawn_blocking(move || read(&source)).await {
        Ok(Ok(read)) => stored = read,
        Ok(Err(error)) => tracing::warn!(path = %path.display(), %error, "cannot read the served users"),
        Err(_) => {}
    }
    users.resume(&stored);

    loop {
        tokio::time::sleep(INTERVAL).await;
        let (current, target) = (users.to_stored(clock::monotonic()), path.clone());
        if current == stored {
            continue;
        }
        stored.clone_from(&current);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || write(&target, &current)).await {
            tracing::warn!(path = %path.display(), %error, "cannot store the served users");
        }
    }
}

fn read(path: &Path) -> io::Result<StoredUsers> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(StoredUsers::new()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}

fn write(path: &Path, users: &StoredUsers) -> io::Result<()> {
    let part = path.with_extension("part");
    fs::write(&part, serde_json::to_vec(users)?)?;
    fs::rename(part, path)
}
