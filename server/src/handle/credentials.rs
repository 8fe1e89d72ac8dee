//! The metadata of a call, and how its credentials become a [`Caller`].

use std::borrow::Cow;
use std::net::SocketAddr;

use http::HeaderMap;
use state_machine::{ANY_AUTH_REVISION, Identity, PasswordCheck, RequestError};
use tonic::{Request, Status};

use crate::handle::caller::Caller;
use crate::handle::local_member::LocalMember;
use crate::handle::status::from_request_error;
use crate::http::ClientCertificate;
use crate::sys::memory_budget::Owner;
use crate::threads::views::AppliedState;

/// The metadata that the server acts on. If a field is repeated, the first value is used.
#[derive(Default)]
pub(crate) struct CallMetadata<'a> {
    token: Option<&'a [u8]>,
    authorization: Option<&'a [u8]>,
    has_leader: Option<&'a [u8]>,
    is_from_gateway: bool,
    pub(crate) encoding: Option<&'a [u8]>,
    pub(crate) client_version: Option<&'a [u8]>,
}

impl<'a> CallMetadata<'a> {
    pub(crate) fn parse(fields: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> CallMetadata<'a> {
        let mut metadata = CallMetadata::default();
        for (name, value) in fields {
            let field = match name {
                b"token" => &mut metadata.token,
                b"authorization" => &mut metadata.authorization,
                b"hasleader" => &mut metadata.has_leader,
                b"grpc-encoding" => &mut metadata.encoding,
                b"client-api-version" => &mut metadata.client_version,
                _ => {
                    metadata.is_from_gateway |= name == b"grpcgateway-accept";
                    continue;
                }
            };
            field.get_or_insert(value);
        }
        metadata
    }

    pub(crate) fn from_headers(headers: &'a HeaderMap) -> CallMetadata<'a> {
        let headers = headers.iter();
        CallMetadata::parse(headers.map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes())))
    }

    /// Whether the client has asked for the call to fail while the member has no leader.
    pub(crate) fn requires_leader(&self) -> bool {
        self.has_leader == Some(b"true")
    }

    /// Whether the client compresses its messages, and so gets compressed responses.
    pub(crate) fn is_gzip(&self) -> bool {
        self.encoding == Some(b"gzip")
    }

    /// Returns the credentials of the call. `certificate` is the client certificate of the call's connection.
    pub(crate) fn credentials(&self, certificate: Option<&ClientCertificate>) -> Credentials {
        let token = self.token.or(self.authorization);
        let token = token.map(|token| token.strip_prefix(b"Bearer ").unwrap_or(token));
        Credentials {
            token: token.map(|token| String::from_utf8_lossy(token).into_owned()),
            // A call from etcd's gateway carries the client's metadata, but the certificate of its connection does not
            // identify the client, so the certificate is ignored.
            certificate: certificate.filter(|_| !self.is_from_gateway).cloned(),
            login: None,
        }
    }
}

/// The credentials of a call. If present as a request extension, they override the metadata.
#[derive(Clone)]
pub(crate) struct Credentials {
    token: Option<String>,
    certificate: Option<ClientCertificate>,
    /// The token's user and that user's password, as of the start of a long-lived call.
    login: Option<(String, PasswordCheck)>,
}

impl Credentials {
    pub(crate) fn from_request<T>(request: &Request<T>) -> Cow<'_, Credentials> {
        let extensions = request.extensions();
        if let Some(credentials) = extensions.get() {
            return Cow::Borrowed(credentials);
        }
        let metadata = CallMetadata::from_headers(request.metadata().as_ref());
        Cow::Owned(metadata.credentials(extensions.get()))
    }
}

impl LocalMember {
    /// Identifies the caller of a request by its token or certificate. The token and the certificate are ignored while
    /// auth is off.
    pub(crate) fn caller<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        self.caller_in(&self.views.load(), &Credentials::from_request(request))
    }

    /// The caller with these credentials, as of `state`.
    pub(crate) fn caller_in(&self, state: &AppliedState, credentials: &Credentials) -> Result<Caller, Status> {
        let auth = &state.auth;
        if !auth.is_enabled() {
            return Ok(Caller::default());
        }
        let current = |user: String| Identity {
            user,
            auth_revision: auth.revision(),
        };
        let identity = match (&credentials.token, &credentials.login) {
            (Some(token), Some((user, password))) if auth.password_check(user) == *password => {
                self.tokens.refresh(token);
                Some(current(user.clone()))
            }
            (Some(token), _) => {
                let identity = self.tokens.identity(token, auth).map_err(|_| invalid_token())?;
                // In etcd, any change of users outdates every signed token, but only for keys.
                if auth.predates_password(&identity) {
                    return Err(from_request_error(RequestError::AuthOldRevision));
                }
                Some(current(identity.user))
            }
            (None, _) => credentials.certificate.as_ref().map(|certificate| Identity {
                user: certificate.common_name.clone(),
                auth_revision: ANY_AUTH_REVISION,
            }),
        };
        Ok(Caller::identified(identity))
    }

    /// Returns the credentials to use for a long-lived call, during which the client cannot replace its token. If the
    /// token is valid now, the call stays logged in until the user is deleted or the password changes. The user's
    /// current permissions always apply.
    pub(crate) fn pin_login(&self, credentials: Credentials) -> Credentials {
        let auth = &self.views.load().auth;
        let token = credentials.token.as_ref().filter(|_| auth.is_enabled());
        let login = token
            .and_then(|token| self.tokens.identity(token, auth).ok())
            .filter(|identity| !auth.predates_password(identity))
            .map(|identity| (auth.password_check(&identity.user), identity.user))
            .filter(|(password, _)| *password != PasswordCheck::NoUser)
            .map(|(password, user)| (user, password));
        Credentials { login, ..credentials }
    }

    /// Completes when the user of a stream is deleted, or when the password with which it has logged in is replaced.
    /// `None` for a stream without a user.
    pub(crate) fn logout(&self, credentials: &Credentials) -> Option<impl Future<Output = Status> + Send + use<>> {
        let (views, auth) = (self.views.clone(), self.views.load().auth.clone());
        let has_token = credentials.token.is_some();
        let user = match &credentials.token {
            Some(token) => self.tokens.identity(token, &auth).ok()?.user,
            None => credentials.certificate.as_ref()?.common_name.clone(),
        };
        let mut password = auth.password_check(&user);
        let mut grants = views.watch_grants(Some(user.clone()));
        Some(async move {
            loop {
                let (is_enabled, latest) = {
                    let auth = &views.load().auth;
                    (auth.is_enabled(), auth.password_check(&user))
                };
                let has_changed = std::mem::replace(&mut password, latest) != password && is_enabled;
                if has_changed && has_token {
                    return invalid_token();
                }
                if has_changed && password == PasswordCheck::NoUser {
                    return from_request_error(RequestError::PermissionDenied);
                }
                grants.changed().await;
            }
        })
    }

    /// The holder of the memory that a call takes.
    pub(crate) fn memory_owner(&self, credentials: &Credentials, address: Option<SocketAddr>) -> Owner {
        let caller = self.caller_in(&self.views.load(), credentials).unwrap_or_default();
        Owner::new(caller.user(), address)
    }

    /// Runs a check before a proposal, so that a denied request does not fill the log. A denial counts only in a
    /// linearizable state, because this member may be behind, and the permission new.
    pub(crate) async fn authorize<T>(&self, check: impl Fn(&AppliedState) -> Result<T, Status>) -> Result<T, Status> {
        let permitted = check(&self.views.load());
        match permitted {
            Ok(permitted) => Ok(permitted),
            Err(_) => check(&*self.linearizable_state().await?),
        }
    }

    /// Whether the token may come from a log entry that this member has not applied yet.
    pub(crate) fn is_token_ahead(&self, credentials: &Credentials) -> bool {
        credentials.token.as_ref().is_some_and(|token| {
            let state = self.views.load();
            self.tokens.is_ahead(token, &state.auth, state.applied.index)
        })
    }

    /// Waits until this member has applied the login entry of every existing token. Uses ReadIndex rather than the
    /// index in the token, which a client could forge.
    pub(crate) async fn await_logins(&self) -> Result<(), Status> {
        match self.linearizable_state().await {
            Err(status) if self.views.load().auth.is_enabled() => Err(status),
            _ => Ok(()),
        }
    }
}

fn invalid_token() -> Status {
    Status::unauthenticated("etcdserver: invalid auth token")
}
