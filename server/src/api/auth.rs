//! The auth service. Passwords are written neither to the write-ahead log nor to the server's log.

use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use proto::etcdserverpb::auth_server;
use proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest,
    AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest, AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse,
    AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
    AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest,
    AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, InternalAuthenticateRequest,
    InternalRaftRequest, ResponseHeader,
};
use state_machine::{Auth, PasswordCheck, ROOT, RequestError};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, async_trait};

use super::audit::{Audit, describe_permission, log_failed_login};
use crate::auth::{self, PasswordCache, SimpleTokens, TokenProvider};
use crate::config::CURRENT_ENTRY_FORMAT_SINCE;
use crate::handle::caller::Caller;
use crate::handle::local_member::LocalMember;
use crate::handle::status::{BadRequest, from_request_error, run_blocking};
use crate::http::remote_address;
use crate::telemetry::refused_clients::describe_range;
use crate::threads::requests::SubmitError;
use crate::threads::views::AppliedState;

const NO_PASSWORD: &str = "auth: authentication failed, password was given for no password user";

const VERIFY_ONLY: &str = "auth: token signing attempted with verify-only key";
/// A password shorter than this causes a warning in the log. Like etcd, Holdfast accepts passwords of any length.
const SHORT_PASSWORD_BYTES: usize = 8;
/// Maximum number of concurrent password hashes. The limit is low because any client can trigger a hash, each hash
/// takes 50 ms or more of CPU, and the raft threads need cores too.
const CONCURRENT_HASHES_MAX: usize = 2;

pub(super) struct AuthService {
    member: Arc<LocalMember>,
    hashes: Arc<Semaphore>,
    passwords: Arc<PasswordCache>,
}

impl AuthService {
    pub(super) fn new(member: Arc<LocalMember>) -> AuthService {
        AuthService {
            member,
            hashes: Arc::new(Semaphore::new(CONCURRENT_HASHES_MAX)),
            passwords: Arc::default(),
        }
    }

    /// Submits an auth change to the raft log, in the given `field` of the raft request. Returns the response header
    /// once the change is applied.
    async fn change<T>(
        &self,
        request: Request<T>,
        action: &'static str,
        target: fn(&T) -> String,
        field: fn(&mut InternalRaftRequest) -> &mut Option<T>,
    ) -> Result<Option<ResponseHeader>, Status> {
        let caller = self.member.caller(&request)?;
        let allowed = self.member.authorize(|state| caller.require_root(state)).await;
        let mut audit = Audit::begin(&request, &caller, action, &target(request.get_ref()));
        audit.check(allowed)?;
        let mut raft_request = InternalRaftRequest::default();
        *field(&mut raft_request) = Some(request.into_inner());
        let (_, revision) = audit.finish(self.member.submit(&caller, raft_request).await)?;
        Ok(self.member.header(revision))
    }

    /// Returns the caller, and an up-to-date state from which users and roles can be read.
    async fn read<T>(&self, request: &Request<T>) -> Result<(Caller, Arc<AppliedState>), Status> {
        let caller = self.member.caller(request)?;
        Ok((caller, self.member.linearizable_state().await?))
    }

    fn header_of(&self, state: &AppliedState) -> Option<ResponseHeader> {
        self.member.header_of(state)
    }

    /// Runs CPU-heavy work on a blocking thread, so that it does not delay other requests.
    async fn run_hashing<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
        let stopped = |_| Status::from(SubmitError::Stopped);
        let permit = self.hashes.clone().acquire_owned().await.map_err(stopped)?;
        run_blocking(move || {
            // The work continues if the call is cancelled, so it owns the permit.
            let _permit = permit;
            work()
        })
        .await
    }

    /// Refuses passwords while the cluster version is below 3.5: an etcd 3.4 member would not see the hash and
    /// would accept logins of that user without a password.
    fn check_passwords_supported(&self) -> Result<(), Status> {
        let version = self.member.state().members.version_numbers();
        if version.is_some_and(|version| version < CURRENT_ENTRY_FORMAT_SINCE) {
            Err(BadRequest::PasswordBefore3_5.into())
        } else {
            Ok(())
        }
    }

    /// Hashes a user's new password into the form stored in the raft log. Only callers with the role `root` may trigger
    /// the hashing.
    async fn hash_password<T>(&self, request: &Request<T>, user: &str, password: String) -> Result<String, Status> {
        let (caller, state) = self.read(request).await?;
        caller.require_root(&state)?;
        if password.len() < SHORT_PASSWORD_BYTES {
            tracing::warn!(user, "password is short and easy to guess");
        }
        let cost = self.member.limits().bcrypt_cost;
        let hash = self
            .run_hashing(move || auth::hash(&password, cost))
            .await?
            .map_err(|error| Status::unknown(error.to_string()))?;
        Ok(STANDARD.encode(hash))
    }

    /// Authenticates a user; returns the token and the response header.
    async fn login(
        &self,
        name: &str,
        password: &str,
        from: Option<SocketAddr>,
    ) -> Result<(String, Option<ResponseHeader>), Status> {
        let failed = |why, status| {
            log_failed_login(name, from, why);
            Err(status)
        };
        loop {
            // 1. Check the password against the current state.
            let state = self.member.linearizable_state().await?;
            if !state.auth.is_enabled() {
                return Err(from_request_error(RequestError::AuthNotEnabled));
            }
            let hash = match state.auth.password_check(name) {
                PasswordCheck::NoUser => return failed("no such user", from_request_error(RequestError::AuthFailed)),
                PasswordCheck::NoPassword => return failed("the user has no password", Status::unknown(NO_PASSWORD)),
                PasswordCheck::Hash(hash) => hash,
            };
            let (password, checked_hash) = (password.to_owned(), hash.clone());
            // A cached password also waits for its turn. A quick response would let a client guess faster than bcrypt.
            let passwords = self.passwords.clone();
            let matches = self.run_hashing(move || passwords.matches(&password, &hash));
            if !matches.await? {
                return failed("wrong password", from_request_error(RequestError::AuthFailed));
            }

            // 2. Submit the log entry from which all members learn the token.
            let token_prefix = match &*self.member.tokens {
                TokenProvider::Off => return Err(from_request_error(RequestError::AuthFailed)),
                TokenProvider::Simple(_) => {
                    SimpleTokens::random_prefix().map_err(|error| Status::internal(error.to_string()))?
                }
                TokenProvider::Jwt(tokens) if !tokens.can_issue() => {
                    return Err(Status::unknown(VERIFY_ONLY));
                }
                TokenProvider::Jwt(_) => String::new(),
            };
            let request = InternalRaftRequest {
                authenticate: Some(InternalAuthenticateRequest {
                    name: name.to_owned(),
                    password: String::new(),
                    simple_token: token_prefix.clone(),
                }),
                ..Default::default()
            };
            let (result, revision) = self.member.submit(&Caller::member(), request).await?;

            // 3. Start over if the password has changed since step 1.
            let state = self.member.state();
            if !state.auth.is_enabled() || state.auth.password_check(name) != PasswordCheck::Hash(checked_hash) {
                continue;
            }
            let header = self.member.header(revision);
            let token = match &*self.member.tokens {
                TokenProvider::Jwt(tokens) => match tokens.issue(name, state.auth.revision()) {
                    Some(Ok(token)) => token,
                    Some(Err(error)) => return Err(Status::internal(error)),
                    None => return Err(Status::unknown(VERIFY_ONLY)),
                },
                TokenProvider::Off | TokenProvider::Simple(_) => match result {
                    state_machine::CommandResult::Authenticated { index } => {
                        format!("{token_prefix}.{index}")
                    }
                    other => return Err(super::kv::write::unexpected_result(&other)),
                },
            };
            return Ok((token, header));
        }
    }
}

/// Applying an entry checks this too, but a member that runs etcd would stop.
fn check_name(name: &str) -> Result<(), Status> {
    Auth::check_name(name).map_err(from_request_error)
}

#[async_trait]
impl auth_server::Auth for AuthService {
    async fn auth_enable(&self, request: Request<AuthEnableRequest>) -> Result<Response<AuthEnableResponse>, Status> {
        let header = self
            .change(
                request,
                "enable authentication",
                |_| String::new(),
                |raft| &mut raft.auth_enable,
            )
            .await?;
        Ok(Response::new(AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Result<Response<AuthDisableResponse>, Status> {
        let header = self
            .change(
                request,
                "disable authentication",
                |_| String::new(),
                |raft| &mut raft.auth_disable,
            )
            .await?;
        Ok(Response::new(AuthDisableResponse { header }))
    }

    async fn auth_status(&self, request: Request<AuthStatusRequest>) -> Result<Response<AuthStatusResponse>, Status> {
        // Anonymous callers may read the status, but a caller that sends an invalid token is rejected.
        let (_, state) = self.read(&request).await?;
        Ok(Response::new(AuthStatusResponse {
            header: self.header_of(&state),
            enabled: state.auth.is_enabled(),
            auth_revision: state.auth.revision(),
        }))
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        let from = remote_address(request.extensions());
        let AuthenticateRequest { name, password } = request.into_inner();
        let (token, header) = self.login(&name, &password, from).await?;
        Ok(Response::new(AuthenticateResponse { header, token }))
    }

    async fn user_add(
        &self,
        mut request: Request<AuthUserAddRequest>,
    ) -> Result<Response<AuthUserAddResponse>, Status> {
        let add = request.get_mut();
        check_name(&add.name)?;
        let password = std::mem::take(&mut add.password);
        if add.options.is_some_and(|options| options.no_password) {
            add.hashed_password.clear();
        } else {
            self.check_passwords_supported()?;
            let name = add.name.clone();
            let hash = self.hash_password(&request, &name, password).await?;
            request.get_mut().hashed_password = hash;
        }
        let header = self
            .change(
                request,
                "add a user",
                |it| it.name.clone(),
                |raft| &mut raft.auth_user_add,
            )
            .await?;
        Ok(Response::new(AuthUserAddResponse { header }))
    }

    async fn user_get(&self, request: Request<AuthUserGetRequest>) -> Result<Response<AuthUserGetResponse>, Status> {
        let (caller, state) = self.read(&request).await?;
        let name = request.into_inner().name;
        // An anonymous caller is treated as having the empty user name, as in etcd.
        let own = caller.identity().map_or("", |own| own.user.as_str());
        if own != name {
            caller.require_root(&state)?;
        }
        let user = state
            .auth
            .get_user(&name)
            .ok_or_else(|| from_request_error(RequestError::UserNotFound))?;
        Ok(Response::new(AuthUserGetResponse {
            header: self.header_of(&state),
            roles: user.roles().to_vec(),
        }))
    }

    async fn user_list(&self, request: Request<AuthUserListRequest>) -> Result<Response<AuthUserListResponse>, Status> {
        let (caller, state) = self.read(&request).await?;
        caller.require_root(&state)?;
        Ok(Response::new(AuthUserListResponse {
            header: self.header_of(&state),
            users: state.auth.user_names(),
        }))
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Result<Response<AuthUserDeleteResponse>, Status> {
        let header = self
            .change(
                request,
                "delete a user",
                |it| it.name.clone(),
                |raft| &mut raft.auth_user_delete,
            )
            .await?;
        Ok(Response::new(AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        mut request: Request<AuthUserChangePasswordRequest>,
    ) -> Result<Response<AuthUserChangePasswordResponse>, Status> {
        self.check_passwords_supported()?;
        let change = request.get_mut();
        let password = std::mem::take(&mut change.password);
        if !password.is_empty() || change.hashed_password.is_empty() {
            let name = change.name.clone();
            let hash = self.hash_password(&request, &name, password).await?;
            request.get_mut().hashed_password = hash;
        } else if !is_hash(&change.hashed_password) {
            return Err(Status::unknown(NO_PASSWORD));
        }
        let header = self
            .change(
                request,
                "change a password",
                |it| it.name.clone(),
                |raft| &mut raft.auth_user_change_password,
            )
            .await?;
        Ok(Response::new(AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Result<Response<AuthUserGrantRoleResponse>, Status> {
        let header = self
            .change(
                request,
                "grant a role",
                |it| format!("{} to {}", it.role, it.user),
                |raft| &mut raft.auth_user_grant_role,
            )
            .await?;
        Ok(Response::new(AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Result<Response<AuthUserRevokeRoleResponse>, Status> {
        let header = self
            .change(
                request,
                "revoke a role",
                |it| format!("{} from {}", it.role, it.name),
                |raft| &mut raft.auth_user_revoke_role,
            )
            .await?;
        Ok(Response::new(AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(&self, request: Request<AuthRoleAddRequest>) -> Result<Response<AuthRoleAddResponse>, Status> {
        check_name(&request.get_ref().name)?;
        let header = self
            .change(
                request,
                "add a role",
                |it| it.name.clone(),
                |raft| &mut raft.auth_role_add,
            )
            .await?;
        Ok(Response::new(AuthRoleAddResponse { header }))
    }

    async fn role_get(&self, request: Request<AuthRoleGetRequest>) -> Result<Response<AuthRoleGetResponse>, Status> {
        let (caller, state) = self.read(&request).await?;
        let name = request.into_inner().role;
        let own = caller.identity().and_then(|own| state.auth.get_user(&own.user));
        if !own.is_some_and(|user| user.roles().contains(&name)) {
            caller.require_root(&state)?;
        }
        let role = state
            .auth
            .get_role(&name)
            .ok_or_else(|| from_request_error(RequestError::RoleNotFound))?;
        let perm = if name == ROOT {
            vec![root_permission()]
        } else {
            role.permissions().iter().map(Into::into).collect()
        };
        Ok(Response::new(AuthRoleGetResponse {
            header: self.header_of(&state),
            perm,
        }))
    }

    async fn role_list(&self, request: Request<AuthRoleListRequest>) -> Result<Response<AuthRoleListResponse>, Status> {
        let (caller, state) = self.read(&request).await?;
        caller.require_root(&state)?;
        Ok(Response::new(AuthRoleListResponse {
            header: self.header_of(&state),
            roles: state.auth.role_names(),
        }))
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Result<Response<AuthRoleDeleteResponse>, Status> {
        let header = self
            .change(
                request,
                "delete a role",
                |it| it.role.clone(),
                |raft| &mut raft.auth_role_delete,
            )
            .await?;
        Ok(Response::new(AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<AuthRoleGrantPermissionResponse>, Status> {
        let header = self
            .change(
                request,
                "grant a permission",
                |it| {
                    format!(
                        "{}: {}",
                        it.name,
                        it.perm.as_ref().map(describe_permission).unwrap_or_default()
                    )
                },
                |raft| &mut raft.auth_role_grant_permission,
            )
            .await?;
        Ok(Response::new(AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<AuthRoleRevokePermissionResponse>, Status> {
        let header = self
            .change(
                request,
                "revoke a permission",
                |it| format!("{}: {}", it.role, describe_range(&it.key, &it.range_end)),
                |raft| &mut raft.auth_role_revoke_permission,
            )
            .await?;
        Ok(Response::new(AuthRoleRevokePermissionResponse { header }))
    }
}

fn is_hash(text: &str) -> bool {
    STANDARD
        .decode(text)
        .is_ok_and(|hash| std::str::from_utf8(&hash).is_ok())
}

/// The permission of the role `root`, as etcd shows it.
fn root_permission() -> proto::authpb::Permission {
    proto::authpb::Permission {
        perm_type: proto::authpb::permission::Type::Readwrite.into(),
        key: bytes::Bytes::new(),
        range_end: bytes::Bytes::from_static(b"\0"),
    }
}
