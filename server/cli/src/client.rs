//! Client connections of the tools, configured with etcdctl's flags and variables.

use std::future::Future;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use clap::builder::BoolishValueParser;
use holdfast_server::config::DiscoveryTls;
use holdfast_server::for_tools::{ClientTimeouts, DialError, DialTarget, clock, error_chain};
use proto::etcdserverpb::AuthenticateRequest;
use proto::etcdserverpb::auth_client::AuthClient;
use timespec::go_duration;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::host::{self, HostDefaults};
use super::{CommandError, password};

/// The defaults of `--keepalive-time` and `--keepalive-timeout`.
const KEEPALIVE: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

/// Endpoints, credentials and timeouts.
#[derive(Args)]
pub(super) struct ClientArguments {
    /// URLs of members, separated by commas; can be repeated. The default is the member of a host that provision
    /// manages, with the host's certificates, and otherwise 127.0.0.1:2379.
    #[arg(long, env = "ETCDCTL_ENDPOINTS", value_name = "URL")]
    endpoints: Vec<String>,
    /// CA certificates that verify the member.
    #[arg(long, env = "ETCDCTL_CACERT", value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate, if the member requires one.
    #[arg(long, env = "ETCDCTL_CERT", value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Key of the client certificate.
    #[arg(long, env = "ETCDCTL_KEY", value_name = "FILE")]
    key: Option<PathBuf>,
    /// User name. Without a password here or in --password, the password is read from standard input.
    #[arg(long, env = "ETCDCTL_USER", hide_env_values = true, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
    /// Password of the user.
    #[arg(long, env = "ETCDCTL_PASSWORD", hide_env_values = true, value_name = "PASSWORD")]
    password: Option<String>,
    /// A token to send instead of logging in as --user.
    #[arg(
        long,
        env = "ETCDCTL_AUTH_JWT_TOKEN",
        hide_env_values = true,
        value_name = "TOKEN",
        hide_short_help = true
    )]
    auth_jwt_token: Option<String>,
    /// Time to wait for a member to respond, such as 500ms or 1m.
    #[arg(long, env = "ETCDCTL_COMMAND_TIMEOUT", value_name = "DURATION", default_value = "5s", value_parser = parse_timeout)]
    pub(super) command_timeout: Duration,
    /// Time to wait for a connection to one endpoint; --command-timeout also applies, and is the only limit with 0.
    #[arg(long, env = "ETCDCTL_DIAL_TIMEOUT", value_name = "DURATION", default_value = "10s", value_parser = go_duration::parse)]
    dial_timeout: Duration,
    /// Idle time after which a member is pinged during a call: 30s by default, and at least 10s.
    #[arg(long, env = "ETCDCTL_KEEPALIVE_TIME", value_name = "DURATION", value_parser = go_duration::parse, hide_short_help = true)]
    keepalive_time: Option<Duration>,
    /// Time to wait for the response to that ping: 20s by default.
    #[arg(long, env = "ETCDCTL_KEEPALIVE_TIMEOUT", value_name = "DURATION", value_parser = go_duration::parse, hide_short_help = true)]
    keepalive_timeout: Option<Duration>,
    /// Do not verify the member's certificate. Anyone on the network can then pose as the member.
    #[arg(long, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY", value_name = "BOOL", value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_skip_tls_verify: Option<bool>,
    /// With false, an endpoint without a scheme uses TLS even if no certificate is given.
    #[arg(long, env = "ETCDCTL_INSECURE_TRANSPORT", value_name = "BOOL", value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_transport: Option<bool>,
    /// Only parsed to be refused, because the tools look up no SRV records.
    #[arg(short, long, hide = true, env = "ETCDCTL_DISCOVERY_SRV", value_name = "DOMAIN")]
    discovery_srv: Option<String>,
    /// No effect; etcdctl uses it only with --discovery-srv.
    #[arg(long = "discovery-srv-name", value_name = "NAME", hide_short_help = true)]
    _discovery_srv_name: Option<String>,
    /// No effect; etcdctl uses it only with --discovery-srv.
    #[arg(long = "insecure-discovery", hide_short_help = true)]
    _insecure_discovery: bool,
    /// No effect; only the member limits the size of requests.
    #[arg(long = "max-request-bytes", value_name = "BYTES", hide_short_help = true)]
    _max_request_bytes: Option<i64>,
    /// No effect; responses may have any size.
    #[arg(long = "max-recv-bytes", value_name = "BYTES", hide_short_help = true)]
    _max_recv_bytes: Option<i64>,
    /// No effect; the tools have no debug log.
    #[arg(long = "debug", hide_short_help = true)]
    _debug: bool,
    /// The password that was typed at the prompt, or read from standard input.
    #[arg(skip)]
    typed_password: OnceLock<Option<String>>,
}

/// A connection to one member.
#[derive(Clone)]
pub(super) struct Connection {
    /// The endpoint as the user wrote it.
    pub(super) endpoint: String,
    pub(super) channel: Channel,
    pub(super) is_tls: bool,
    /// Whether the member has responded, which rules out wrong TLS settings.
    pub(super) has_responded: bool,
    /// Says that the client's certificate has expired, if it has.
    expiry: Option<String>,
    token: Option<AsciiMetadataValue>,
}

impl ClientArguments {
    /// The definitions of these flags.
    pub(super) fn flags() -> Vec<clap::Arg> {
        let command = ClientArguments::augment_args(clap::Command::new("connection"));
        command.get_arguments().cloned().collect()
    }

    /// The lists of endpoints as the user wrote them, or else the default.
    fn endpoint_lists(&self) -> Vec<&str> {
        if !self.endpoints.is_empty() {
            return self.endpoints.iter().map(String::as_str).collect();
        }
        // If the host's file cannot be used, `target` reports that before anything connects.
        let own = host::defaults().ok().and_then(HostDefaults::endpoint);
        vec![own.unwrap_or(DEFAULT_ENDPOINT)]
    }

    /// All configured endpoints.
    pub(super) fn endpoints(&self) -> Vec<&str> {
        self.endpoint_lists()
            .into_iter()
            .flat_map(|list| list.split(','))
            .map(str::trim)
            .filter(|endpoint| !endpoint.is_empty())
            .collect()
    }

    /// Returns the single endpoint, for tools that accept only one. `reason` tells the user why several endpoints are
    /// rejected.
    pub(super) fn endpoint(&self, reason: &str) -> Result<&str, CommandError> {
        match self.endpoint_lists()[..] {
            [endpoint] if !endpoint.contains(',') => Ok(endpoint),
            ref all => Err(CommandError::usage(format!(
                "--endpoints or ETCDCTL_ENDPOINTS lists several URLs ({}): {reason}",
                all.join(",")
            ))),
        }
    }

    /// Checks all endpoints and their certificate files, and reads the password if it is missing.
    pub(super) fn prepare(&self) -> Result<(), CommandError> {
        self.prepare_with(password::read_or_prompt)
    }

    /// Like [`ClientArguments::prepare`], for a tool that has its own use for standard input.
    pub(super) fn prepare_with(&self, read_password: fn(&str) -> Option<String>) -> Result<(), CommandError> {
        if self.endpoints().is_empty() {
            return Err(CommandError::usage("--endpoints is empty"));
        }
        for endpoint in self.endpoints() {
            self.target(endpoint)?;
        }
        self.user_with(read_password).map(drop)
    }

    /// Whether a password or a token is sent to the members.
    pub(super) fn has_credentials(&self) -> bool {
        self.can_log_in() || self.fixed_token().is_some()
    }

    /// Whether the tool can get a new token. As in etcdctl, a given token takes precedence over the user.
    pub(super) fn can_log_in(&self) -> bool {
        self.user.as_ref().is_some_and(|name| !name.is_empty()) && self.fixed_token().is_none()
    }

    /// Whether a new connection resolves the error with this message. A client with a certificate can get it too, when
    /// users or roles change during its request. A given token stays invalid.
    pub(super) fn has_stale_token(&self, message: &str) -> bool {
        let errors = ["invalid auth token", "revision of auth store is old"];
        self.fixed_token().is_none() && errors.iter().any(|text| message.contains(text))
    }

    fn fixed_token(&self) -> Option<&str> {
        self.auth_jwt_token
            .as_deref()
            .map(str::trim)
            .filter(|token| !token.is_empty())
    }

    /// Connects to `endpoint` and authenticates if a user is set.
    pub(super) async fn connect(&self, endpoint: &str) -> Result<Connection, CommandError> {
        let mut connection = self.dial(endpoint).await?;
        match self.log_in(&mut connection).await {
            Ok(()) => Ok(connection),
            Err(status) => Err(self.first_call_error(&connection, "authenticate", &status).await),
        }
    }

    /// Like [`Connection::call_error`], for a member that has not responded yet, and so may have diverged.
    pub(super) async fn first_call_error(
        &self,
        connection: &Connection,
        action: &str,
        status: &Status,
    ) -> CommandError {
        let is_connection_lost = std::error::Error::source(status).is_some();
        if is_connection_lost
            && let Ok(target) = self.target(&connection.endpoint)
            && let Some(reason) = Box::pin(target.divergence()).await
        {
            return connection.call_error(action, &Status::unavailable(reason));
        }
        connection.call_error(action, status)
    }

    /// Connects to `endpoint` without authenticating.
    pub(super) async fn dial(&self, endpoint: &str) -> Result<Connection, CommandError> {
        let target = self.target(endpoint)?;
        self.user()?;
        let is_tls = target.is_tls();
        let certificate = self
            .cert
            .clone()
            .or(self.host_tls(endpoint)?.key_pair.map(|(certificate, _)| certificate));
        let expiry = certificate
            .filter(|_| is_tls)
            .and_then(|path| certificates::describe_expiry(&path, clock::since_unix_epoch().as_secs()));
        let unless_zero = |time: Option<Duration>, default| time.filter(|time| !time.is_zero()).unwrap_or(default);
        let timeouts = ClientTimeouts {
            connect: unless_zero(Some(self.dial_timeout), self.command_timeout),
            keepalive: unless_zero(self.keepalive_time, KEEPALIVE),
            keepalive_timeout: unless_zero(self.keepalive_timeout, KEEPALIVE_TIMEOUT),
        };
        let channel = target.connect(timeouts).await.map_err(|error| {
            let advice = match error {
                DialError::Certificate(_) => "check --cacert, and the names in the member's certificate",
                DialError::Dns(_) => {
                    "check the name and the nameservers; slow ones need a longer --dial-timeout and --command-timeout"
                }
                DialError::Other(_) if host::defaults().is_ok_and(|host| host.is_own(endpoint)) => {
                    "this is the member of this host; check it with `systemctl status holdfast`"
                }
                DialError::Other(_) => "set --endpoints to a running one",
            };
            let advice = expiry.as_deref().unwrap_or(advice);
            CommandError::environment(format!("cannot connect to a member at {endpoint}: {error}; {advice}"))
        })?;
        Ok(Connection {
            endpoint: endpoint.to_owned(),
            channel,
            is_tls,
            has_responded: false,
            expiry,
            token: None,
        })
    }

    /// Gets a new token if a user is set. As in etcdctl, the user is ignored while authentication is disabled.
    pub(super) async fn log_in(&self, connection: &mut Connection) -> Result<(), Status> {
        if let Some(token) = self.fixed_token() {
            let invalid = |_| Status::invalid_argument("--auth-jwt-token is not ASCII text");
            connection.token = Some(token.parse().map_err(invalid)?);
        }
        let user = self
            .user()
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        if let Some((name, password)) = user {
            connection.token = match authenticate(connection.channel.clone(), name, password).await {
                Err(status) if status.message().ends_with("authentication is not enabled") => None,
                token => Some(token?),
            };
        }
        Ok(())
    }

    /// The names and values of the flags that reproduce this connection, for printing a command.
    pub(super) fn flags_without_password(&self) -> Vec<(&'static str, String)> {
        let mut flags = vec![("endpoints", self.endpoint_lists().join(","))];
        for (name, path) in [("cacert", &self.cacert), ("cert", &self.cert), ("key", &self.key)] {
            flags.extend(path.as_ref().map(|path| (name, path.display().to_string())));
        }
        // Passing `--user` would override `ETCDCTL_USER`, including any password in that variable.
        let variable = std::env::var("ETCDCTL_USER").ok();
        if let Some(user) = self.user.as_ref().filter(|_| self.user != variable) {
            let name = match (user.split_once(':'), self.password.as_deref()) {
                (Some((name, _)), None | Some("")) => name,
                _ => user,
            };
            flags.push(("user", name.to_owned()));
        }
        flags
    }

    fn user(&self) -> Result<Option<(&str, &str)>, CommandError> {
        self.user_with(password::read_or_prompt)
    }

    fn user_with(&self, read_password: fn(&str) -> Option<String>) -> Result<Option<(&str, &str)>, CommandError> {
        match (self.user.as_ref().filter(|_| self.can_log_in()), &self.password) {
            (None, _) => Ok(None),
            // As in etcdctl, an empty --password does not hide the one in --user.
            (Some(user), Some(password)) if password.is_empty() && user.contains(':') => Ok(user.split_once(':')),
            (Some(name), Some(password)) => Ok(Some((name, password))),
            (Some(user), None) => match user.split_once(':') {
                Some(user) => Ok(Some(user)),
                None => match self.typed_password.get_or_init(|| read_password(user)) {
                    Some(password) => Ok(Some((user, password))),
                    None => Err(CommandError::usage(format!(
                        "--user={user}: missing password; set ETCDCTL_PASSWORD, use --password, or run this on a terminal"
                    ))),
                },
            },
        }
    }

    /// The host's certificates, if they are meant for `endpoint`: it is the host's member, or another member that the
    /// host's member has listed. They are never used for other endpoints that the user names.
    fn host_tls(&self, endpoint: &str) -> Result<DiscoveryTls, CommandError> {
        let host = match host::defaults() {
            Ok(host) => host,
            Err(error) if self.endpoints.is_empty() => return Err(error),
            Err(_) => return Ok(DiscoveryTls::default()),
        };
        let is_meant = host.is_own(endpoint) || self.endpoints().iter().all(|named| host.is_own(named));
        Ok(if is_meant { host.tls() } else { DiscoveryTls::default() })
    }

    fn target(&self, text: &str) -> Result<DialTarget, CommandError> {
        if let Some(domain) = self.discovery_srv.as_ref().filter(|domain| !domain.is_empty()) {
            // In etcdctl the SRV records override --endpoints, so no endpoint is known to be the intended cluster.
            return Err(CommandError::usage(format!(
                "--discovery-srv or ETCDCTL_DISCOVERY_SRV is set to {domain}, but the tools look up no SRV records; \
                 remove it, and name the members with --endpoints"
            )));
        }
        if self.cert.is_some() != self.key.is_some() {
            return Err(CommandError::usage(
                "a client certificate needs both --cert and --key, or ETCDCTL_CERT and ETCDCTL_KEY",
            ));
        }
        let host = self.host_tls(text)?;
        let tls = DiscoveryTls {
            ca_file: self.cacert.clone().or(host.ca_file),
            key_pair: self.cert.clone().zip(self.key.clone()).or(host.key_pair),
            skip_verify: self.insecure_skip_tls_verify == Some(true),
        };
        if !text.starts_with("http://") {
            tls.key_pair
                .iter()
                .flat_map(|(cert, key)| [key, cert])
                .chain(&tls.ca_file)
                .try_for_each(|path| host::require_access(path))?;
        }
        let tls = Some(&tls).filter(|tls| **tls != DiscoveryTls::default() || self.insecure_transport == Some(false));
        // As in Go, an empty host is this host.
        let endpoint = match text.strip_prefix(':') {
            Some(port) => format!("127.0.0.1:{port}"),
            None => text.replacen("://:", "://127.0.0.1:", 1),
        };
        DialTarget::new(&endpoint, tls).map_err(|reason| CommandError::usage(format!("--endpoints={text}: {reason}")))
    }
}

impl Connection {
    /// Builds a request that carries the user's token.
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    /// The error for a call that failed.
    pub(super) fn call_error(&self, action: &str, status: &Status) -> CommandError {
        let endpoint = &self.endpoint;
        if let Some((expiry, cause)) = self.expiry.as_ref().zip(std::error::Error::source(status)) {
            return CommandError::environment(format!(
                "{endpoint} failed to {action}: {expiry} ({})",
                error_chain(cause)
            ));
        }
        CommandError::environment(match std::error::Error::source(status) {
            Some(cause) if error_chain(cause).contains("timed out") => format!(
                "{endpoint} failed to {action}: it stopped responding, and the connection timed out; it may be paused, \
                 overloaded or unreachable"
            ),
            Some(cause) if self.has_responded => format!(
                "{endpoint} failed to {action}: the connection was lost; the member may have stopped ({})",
                error_chain(cause)
            ),
            // The connection failed before the member responded.
            Some(cause) if self.is_tls => format!(
                "{endpoint} failed to {action}: the connection was lost; if it requires a client certificate, set \
                 --cert and --key ({})",
                error_chain(cause)
            ),
            Some(cause) => format!(
                "{endpoint} failed to {action}: the connection, which does not use TLS, was lost; if it serves https, \
                 use https://HOST:PORT with --cacert, --cert and --key, or their ETCDCTL_ variables ({})",
                error_chain(cause)
            ),
            None if status.message().contains("request is too large") => format!(
                "{endpoint} failed to {action}: {}; the member's limit is --max-request-bytes",
                status.message()
            ),
            None if status.message().is_empty() => {
                format!("{endpoint} failed to {action}: gRPC status {:?}", status.code())
            }
            None => format!("{endpoint} failed to {action}: {}", status.message()),
        })
    }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = go_duration::parse(text)?;
    if timeout.is_zero() {
        return Err("expected more than zero, such as 5s".to_owned());
    }
    Ok(timeout)
}

/// Runs a tool's client calls to completion.
pub(super) fn block_on<T>(work: impl Future<Output = Result<T, CommandError>>) -> Result<T, CommandError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CommandError::environment(format!("cannot start the client: {error}")))?;
    runtime.block_on(work)
}

async fn authenticate(channel: Channel, name: &str, password: &str) -> Result<AsciiMetadataValue, Status> {
    let request = AuthenticateRequest {
        name: name.to_owned(),
        password: password.to_owned(),
    };
    let response = AuthClient::new(channel).authenticate(request).await?;
    let token = response.into_inner().token.parse();
    token.map_err(|_| Status::internal("the token is not ASCII text"))
}
