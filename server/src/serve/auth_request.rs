//! `provision` can ask for a store with authentication. The member then enables it before it serves its first client, so no
//! holder of a certificate ever finds the store open.

use std::time::Duration;

use proto::authpb::UserAddOptions;
use proto::etcdserverpb::{AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, InternalRaftRequest};
use state_machine::{Auth, ROOT};
use storage::StorageError;
use storage::disk::Disk;
use storage::disk::real::RealDisk;

use crate::config::Config;
use crate::handle::caller::Caller;
use crate::handle::local_member::LocalMember;
use crate::startup::start_error::StartError;

/// In the data directory. It stays until authentication is enabled, so a crash cannot leave the store open either.
const REQUEST_FILE: &str = "enable-auth";
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns once authentication is enabled, or at once if nobody has asked for it. The member has caught up with its cluster.
pub(super) async fn fulfil(config: &Config, member: &LocalMember) -> Result<(), StartError> {
    let path = config.data_dir.join(REQUEST_FILE);
    if !config.is_managed || !RealDisk.exists(&path).map_err(StorageError::io("look for", &path))? {
        return Ok(());
    }

    // The first members of a cluster all do this at once, so a request fails if another member has been faster.
    while let Some(request) = next_request(&member.state().auth) {
        if let Err(status) = member.submit(&Caller::member(), request).await {
            tracing::debug!(error = status.message(), "authentication is not enabled yet");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
    tracing::info!("authentication is enabled, as provision has requested");

    let removed = RealDisk
        .remove(&path)
        .and_then(|()| RealDisk.sync_dir(&config.data_dir));
    Ok(removed.map_err(StorageError::io("remove", &path))?)
}

/// Root gets no password, because it logs in with the host's certificate.
fn next_request(auth: &Auth) -> Option<InternalRaftRequest> {
    let mut request = InternalRaftRequest::default();
    match auth.get_user(ROOT) {
        _ if auth.is_enabled() => return None,
        None => {
            request.auth_user_add = Some(AuthUserAddRequest {
                name: ROOT.to_owned(),
                options: Some(UserAddOptions { no_password: true }),
                ..AuthUserAddRequest::default()
            });
        }
        Some(root) if root.roles().iter().all(|role| role != ROOT) => {
            request.auth_user_grant_role = Some(AuthUserGrantRoleRequest {
                user: ROOT.to_owned(),
                role: ROOT.to_owned(),
            });
        }
        Some(_) => request.auth_enable = Some(AuthEnableRequest {}),
    }
    Some(request)
}
