//! The HTTP endpoints `/health`, `/livez`, `/readyz`, `/version`, `/metrics` and `/debug/vars`.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, ALLOW, CONTENT_TYPE,
    LOCATION, SERVER, X_CONTENT_TYPE_OPTIONS,
};
use http::{Extensions, HeaderMap, HeaderValue, Method, Response, StatusCode, Uri};

use crate::config::ETCD_VERSION;
use crate::sys::memory_budget::BufferMemory;
use crate::telemetry::metrics::{HealthEndpoint, Metrics};

/// The future result of a health check; the error is the reason for the failure.
pub(crate) type CheckFuture<'a> = Pin<Box<dyn Future<Output = Result<(), String>> + Send + 'a>>;

/// Provides the member's state to the HTTP endpoints.
pub(crate) trait StatusProvider: Send + Sync + 'static {
    /// All metrics; the endpoints update some of them.
    fn metrics(&self) -> &Metrics;

    /// Updates the metrics that are only computed on demand. Called before each scrape.
    fn refresh_metrics(&self) {}

    /// Returns the metrics that are labeled with key prefixes, in the Prometheus text format. Returns `None` if clients
    /// of this listener may not currently see those metrics.
    fn prefix_metrics(&self) -> Option<String> {
        None
    }

    /// The names and values of the settings that the status page shows.
    fn settings(&self) -> Vec<(&'static str, String)> {
        Vec::new()
    }

    /// The IDs of the peers from which messages are being received.
    fn connected_peers(&self) -> Vec<u64> {
        Vec::new()
    }

    /// The client URLs that the members of the cluster advertise.
    fn member_urls(&self) -> Vec<String> {
        Vec::new()
    }

    /// Whether the quota guard refuses any writes.
    fn is_guard_refusing(&self) -> bool {
        false
    }

    /// Whether any budget refuses writes.
    fn has_full_budget(&self) -> bool {
        false
    }

    /// Why the member does not serve, if its log has diverged from its leader's.
    fn divergence(&self) -> Option<&str> {
        None
    }

    /// Whether the member has a leader.
    fn has_leader(&self) -> bool;

    fn call_limits(&self) -> CallLimits;

    /// The memory for a client's request while it has not arrived completely.
    fn request_memory(&self, headers: &HeaderMap, extensions: &Extensions) -> BufferMemory;

    /// Whether authentication is enabled.
    fn is_auth_enabled(&self) -> bool;

    /// Whether this member is a learner.
    fn is_learner(&self) -> bool;

    /// The active alarms of the cluster.
    fn alarms(&self) -> Alarms;

    /// Reads a key from this member's own state, within the request timeout.
    fn serializable_read(&self) -> CheckFuture<'_>;

    /// Reads a key with a linearizable read, within the request timeout.
    fn linearizable_read(&self) -> CheckFuture<'_>;

    /// The content of `/debug/vars`: a JSON object with one variable per line.
    fn variables(&self) -> String;

    /// The cluster and storage versions for `/version`. The server's own version is not included.
    fn versions(&self) -> Versions;
}

/// Limits for calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CallLimits {
    /// Maximum size in bytes of a client's message.
    pub message_bytes: usize,
    /// Calls that take longer are logged.
    pub slow_threshold: Duration,
}

/// Active alarms.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Alarms {
    /// A member is out of space.
    pub no_space: bool,
    /// The data of a member differs from the others'.
    pub corrupt: bool,
}

/// The versions that a member reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Versions {
    /// The cluster version, such as `3.6.0`.
    pub cluster: Option<String>,
    /// The storage version, such as `3.6.0`.
    pub storage: Option<String>,
}

impl Versions {
    /// Whether the cluster's level is 3.4 or 3.5, so that its clients may expect the JSON of those releases.
    pub(super) fn is_before_3_6(&self) -> bool {
        matches!(self.cluster.as_deref(), Some("3.4.0" | "3.5.0"))
    }
}

/// The kind of listener that received a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListenerKind {
    /// A client listener: serves all endpoints.
    Clients,
    /// A metrics listener: serves only metrics and health checks.
    Monitoring,
}

/// How the reason in `/health` begins on a diverged member. `provision` knows this text too.
pub(crate) const DIVERGED: &str = "DIVERGED: ";

pub(crate) type BufferedResponse = Response<Bytes>;

/// The `Server` header. It distinguishes Holdfast from etcd, whose responses are otherwise the same.
pub(crate) const SERVER_HEADER: HeaderValue = HeaderValue::from_static(concat!("holdfast/", env!("CARGO_PKG_VERSION")));

/// Whether a header is [`SERVER_HEADER`], of any version.
pub(crate) fn is_holdfast_header(server: &HeaderValue) -> bool {
    server.as_bytes().starts_with(b"holdfast/")
}
const PLAIN: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const JSON: HeaderValue = HeaderValue::from_static("application/json");
const VARIABLES: HeaderValue = HeaderValue::from_static("application/json; charset=utf-8");
const METRICS: HeaderValue = HeaderValue::from_static(Metrics::CONTENT_TYPE);
const NOSNIFF: HeaderValue = HeaderValue::from_static("nosniff");

/// Adds the CORS headers that allow `origin` to read the response.
pub(super) fn allow_origin(headers: &mut HeaderMap, origin: HeaderValue) {
    let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    let allowed = HeaderValue::from_static("accept, content-type, authorization");
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, allowed);
}

/// Go's response for an unknown path.
pub(super) fn not_found() -> BufferedResponse {
    plain_error(StatusCode::NOT_FOUND, "404 page not found")
}

/// The response to a request with a host name that is not allowed, as in DNS rebinding.
pub(super) fn misdirected(host: &str) -> BufferedResponse {
    let text = format!(
        "The host name of the request is not allowed: {host:?}.\n\
         Use a name in --host-whitelist, add this name to that list, or use TLS."
    );
    plain_error(StatusCode::MISDIRECTED_REQUEST, &text)
}

/// The response to a request that a browser has sent for a page of another site.
pub(crate) fn foreign_origin() -> BufferedResponse {
    let text = "The Origin of the request is not allowed.\n\
                To let that web page use the client URLs, add its origin to --cors.";
    plain_error(StatusCode::FORBIDDEN, text)
}

/// The redirect for a path with empty, `.` or `..` segments, as from Go's `ServeMux`. Clients build such paths from an
/// endpoint that ends in a slash. etcd has no status page, so paths below `/status/` are never redirected.
pub(crate) fn redirect(uri: &Uri) -> Option<Response<Bytes>> {
    let path = Some(uri.path()).filter(|path| !path.starts_with("/status/"))?;
    let mut segments = Vec::new();
    for segment in path.strip_prefix('/')?.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            name => segments.push(name),
        }
    }
    if path.ends_with('/') {
        segments.push("");
    }
    let clean = format!("/{}", segments.join("/"));
    if clean == path {
        return None;
    }
    // Browsers read `/\host` as the URL of another host, so escape backslashes.
    let mut location = clean.replace('\\', "%5C");
    if let Some(query) = uri.query() {
        location = format!("{location}?{query}");
    }
    let response = Response::builder().status(StatusCode::TEMPORARY_REDIRECT);
    response.header(LOCATION, location).body(Bytes::new()).ok()
}

/// Handles a request that is not a gRPC call.
pub(super) async fn handle(
    provider: &dyn StatusProvider,
    listener_kind: ListenerKind,
    method: &Method,
    uri: &Uri,
) -> BufferedResponse {
    if let Some(redirect) = redirect(uri) {
        return redirect;
    }
    let path = uri.path();
    if path == "/metrics" {
        provider.refresh_metrics();
        let mut text = provider.metrics().text();
        text.extend(provider.prefix_metrics());
        return with_type(StatusCode::OK, METRICS, text);
    }
    let query = Query::parse(uri.query().unwrap_or_default());
    let Some(resource) = Resource::find(path, listener_kind) else {
        return not_found();
    };
    if *method != Method::GET {
        return method_not_allowed();
    }
    match resource {
        Resource::Version => version(provider),
        Resource::Variables => with_type(StatusCode::OK, VARIABLES, provider.variables()),
        Resource::Health => health(provider, &query).await,
        Resource::Checks(endpoint, checks) => {
            let excluded: &[String] = if path.matches('/').count() == 1 {
                &query.exclude
            } else {
                &[]
            };
            run_checks(provider, endpoint, checks, excluded, query.verbose).await
        }
    }
}

/// The response to a method other than GET.
pub(super) fn method_not_allowed() -> BufferedResponse {
    let mut page = plain_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    page.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    page
}

#[derive(Debug, Clone, Copy)]
enum Resource {
    Version,
    Variables,
    Health,
    Checks(HealthEndpoint, &'static [HealthCheck]),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HealthCheck {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

const LIVEZ: &[HealthCheck] = &[HealthCheck::SerializableRead];
const READYZ: &[HealthCheck] = &[
    HealthCheck::DataCorruption,
    HealthCheck::SerializableRead,
    HealthCheck::LinearizableRead,
    HealthCheck::NonLearner,
];

impl Resource {
    fn find(path: &str, listener_kind: ListenerKind) -> Option<Resource> {
        let is_client_listener = listener_kind == ListenerKind::Clients;
        match path {
            "/debug/vars" => return is_client_listener.then_some(Resource::Variables),
            "/version" => return is_client_listener.then_some(Resource::Version),
            "/health" => return Some(Resource::Health),
            _ => {}
        }
        let mut parts = path.strip_prefix('/')?.splitn(2, '/');
        let (endpoint, checks) = match parts.next()? {
            "livez" => (HealthEndpoint::Livez, LIVEZ),
            "readyz" => (HealthEndpoint::Readyz, READYZ),
            _ => return None,
        };
        let Some(name) = parts.next() else {
            return Some(Resource::Checks(endpoint, checks));
        };
        let at = checks.iter().position(|check| check.name() == name)?;
        Some(Resource::Checks(endpoint, &checks[at..=at]))
    }
}

impl HealthCheck {
    fn name(self) -> &'static str {
        match self {
            HealthCheck::DataCorruption => "data_corruption",
            HealthCheck::SerializableRead => "serializable_read",
            HealthCheck::LinearizableRead => "linearizable_read",
            HealthCheck::NonLearner => "non_learner",
        }
    }

    async fn run(self, provider: &dyn StatusProvider) -> Result<(), String> {
        match self {
            HealthCheck::DataCorruption if provider.alarms().corrupt => Err("alarm activated: CORRUPT".to_owned()),
            HealthCheck::NonLearner if provider.is_learner() => Err("not supported for learner".to_owned()),
            HealthCheck::DataCorruption | HealthCheck::NonLearner => Ok(()),
            HealthCheck::SerializableRead => provider.serializable_read().await,
            HealthCheck::LinearizableRead => provider.linearizable_read().await,
        }
    }
}

fn version(provider: &dyn StatusProvider) -> BufferedResponse {
    let versions = provider.versions();
    // Clients of older etcd, such as etcd3-py, fail on a field that they do not know.
    let storage = if versions.is_before_3_6() {
        String::new()
    } else {
        format!(
            ",\"storage\":{}",
            json(versions.storage.as_deref().unwrap_or("unknown"))
        )
    };
    let body = format!(
        "{{\"etcdserver\":{},\"etcdcluster\":{}{storage}}}",
        json(ETCD_VERSION),
        json(versions.cluster.as_deref().unwrap_or("not_decided")),
    );
    let mut page = with_type(StatusCode::OK, JSON, body);
    page.headers_mut().insert(SERVER, SERVER_HEADER);
    page
}

async fn health(provider: &dyn StatusProvider, query: &Query) -> BufferedResponse {
    let reason = unhealthy_reason(provider, query).await;
    let counts = &provider.metrics().server;
    match reason {
        None => {
            counts.health_success.inc();
            let body = r#"{"health":"true","reason":""}"#;
            with_type(StatusCode::OK, PLAIN, body.to_owned())
        }
        Some(reason) => {
            counts.health_failures.inc();
            tracing::warn!(reason, "serving /health false");
            let body = format!("{{\"health\":\"false\",\"reason\":{}}}", json(&reason));
            plain_error(StatusCode::SERVICE_UNAVAILABLE, &body)
        }
    }
}

/// Returns the first reason for `/health` to report the member as unhealthy, or `None` if it is healthy.
async fn unhealthy_reason(provider: &dyn StatusProvider, query: &Query) -> Option<String> {
    if let Some(divergence) = provider.divergence() {
        return Some(format!("{DIVERGED}{divergence}"));
    }
    let alarms = provider.alarms();
    for (raised, name) in [(alarms.no_space, "NOSPACE"), (alarms.corrupt, "CORRUPT")] {
        if raised && !query.exclude.iter().any(|excluded| excluded == name) {
            return Some(format!("ALARM {name}"));
        }
    }
    let read = if query.serializable {
        provider.serializable_read()
    } else if provider.has_leader() {
        provider.linearizable_read()
    } else {
        return Some("RAFT NO LEADER".to_owned());
    };
    read.await.err().map(|error| format!("RANGE ERROR:{error}"))
}

/// Runs all `checks` in order, even if one fails.
async fn run_checks(
    provider: &dyn StatusProvider,
    endpoint: HealthEndpoint,
    checks: &[HealthCheck],
    excluded: &[String],
    verbose: bool,
) -> BufferedResponse {
    let mut lines = String::new();
    let mut healthy = true;
    for check in checks {
        let name = check.name();
        if excluded.iter().any(|other| other == name) {
            continue;
        }
        let outcome = check.run(provider).await;
        let metrics = &provider.metrics().server;
        metrics.count_health_check(endpoint, name, outcome.is_ok());
        match outcome {
            Ok(()) => lines.push_str(&format!("[+]{name} ok\n")),
            Err(error) => {
                healthy = false;
                lines.push_str(&format!("[-]{name} failed: {error}\n"));
            }
        }
    }
    if !healthy {
        tracing::warn!(path = endpoint.name(), output = lines.trim_end(), "Health check error");
        return plain_error(StatusCode::SERVICE_UNAVAILABLE, &lines);
    }
    let body = if verbose { lines + "ok\n" } else { "ok\n".to_owned() };
    let mut page = with_type(StatusCode::OK, PLAIN, body);
    page.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, NOSNIFF);
    page
}

fn json(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

fn with_type(status: StatusCode, content_type: HeaderValue, body: String) -> BufferedResponse {
    let mut page = Response::new(Bytes::from(body));
    *page.status_mut() = status;
    page.headers_mut().insert(CONTENT_TYPE, content_type);
    page
}

/// An error as Go's servers write it: plain text with a final line break.
pub(crate) fn plain_error(status: StatusCode, text: &str) -> BufferedResponse {
    let mut page = with_type(status, PLAIN, format!("{text}\n"));
    page.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, NOSNIFF);
    page
}

/// The supported query parameters.
#[derive(Debug, Default, PartialEq, Eq)]
struct Query {
    exclude: Vec<String>,
    serializable: bool,
    verbose: bool,
}

impl Query {
    /// Parses `name=value&…`. The first value of `serializable` wins, as in Go.
    fn parse(text: &str) -> Query {
        let mut query = Query::default();
        let mut serializable = None;
        for (name, value) in form_urlencoded::parse(text.as_bytes()) {
            match &*name {
                "exclude" => query.exclude.push(value.into_owned()),
                "verbose" => query.verbose = true,
                "serializable" => {
                    serializable.get_or_insert(value == "true");
                }
                _ => {}
            }
        }
        query.serializable = serializable.unwrap_or(false);
        query
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_strings_parse_as_in_go() {
        let query = Query::parse("exclude=NOSPACE&exclude=a%5Fb+c&verbose&serializable=true");
        assert_eq!(query.exclude, ["NOSPACE", "a_b c"]);
        assert!(query.verbose && query.serializable);
        assert!(!Query::parse("serializable=false&serializable=true").serializable);
        assert!(!Query::parse("serializable=1").serializable);
        assert_eq!(Query::parse(""), Query::default());
        assert_eq!(Query::parse("exclude=%zz%4&exclude=%ff").exclude, ["%zz%4", "\u{fffd}"]);
    }
}
