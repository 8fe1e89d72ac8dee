//! Keeps what a member knows about its clients across a restart.
//!
//! ```text
//! member/served-users           a JSON object with a StoredUser for each name
//! member/client-certificates    a JSON array of StoredCertificate
//! ```
//!
//! Without these files, a restart would hide when an application was last served, and that the certificate of an idle one
//! expires or comes from a CA that is being replaced. The member serves without them, so a failed read or write is only logged.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;

use crate::handle::local_member::LocalMember;
use crate::sys::clock;

const INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the future is dropped.
pub(crate) async fn run(member: &LocalMember, data_dir: &Path) {
    let (users, certificates) = (&member.metrics.served_users, &member.metrics.client_certificates);
    tokio::join!(
        keep(
            data_dir.join("member/served-users"),
            |stored| users.resume(stored, clock::monotonic()),
            || users.to_stored(clock::monotonic())
        ),
        keep(
            data_dir.join("member/client-certificates"),
            |stored: &Vec<_>| certificates.resume(stored, clock::monotonic()),
            || certificates.to_stored(clock::monotonic())
        ),
    );
}

/// Passes the content of the file to `resume`, and from then on keeps it equal to `current`.
async fn keep<T>(path: PathBuf, resume: impl FnOnce(&T), current: impl Fn() -> T) -> Infallible
where
    T: Default + PartialEq + Serialize + DeserializeOwned,
{
    let mut has_warned = false;
    let mut warn = |error: io::Error| {
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(path = %path.display(), %error, "cannot use the record of the clients; retrying");
        }
    };

    // A file that cannot be read now is not replaced.
    let mut stored = loop {
        let source = path.clone();
        match blocking(move || fs::read(source)).await {
            Ok(bytes) => {
                break serde_json::from_slice(&bytes).unwrap_or_else(|error| {
                    tracing::warn!(path = %path.display(), %error, "the record of the clients is damaged; starting a new one");
                    T::default()
                });
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => break T::default(),
            Err(error) => warn(error),
        }
        tokio::time::sleep(INTERVAL).await;
    };
    resume(&stored);

    loop {
        tokio::time::sleep(INTERVAL).await;
        let current = current();
        if current == stored {
            continue;
        }
        let bytes = serde_json::to_vec(&current).expect("its maps have strings as keys");
        let (part, target) = (path.with_extension("part"), path.clone());
        match blocking(move || fs::write(&part, bytes).and_then(|()| fs::rename(part, target))).await {
            Ok(()) => stored = current,
            Err(error) => warn(error),
        }
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await?
}
