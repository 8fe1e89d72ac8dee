//! The HTTP transport for `object_store`. It sends each request on a new connection, and records the cause when a
//! request fails.

use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread::ThreadId;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use certificates::TrustStore;
use futures_util::StreamExt;
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Method, Response, StatusCode, Uri, header};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use provision_base::package_manager::PackageManager;
use rustls::ClientConfig;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use url::Url;

use super::StoreError;
use super::error::{RequestFailure, is_error, is_transient, parse_error_body};
use super::signer::Md5Signer;
use super::stall::unless_stalled;
use crate::client::net::{HttpEndpoint, root_cause, send};
use crate::config::{AbsolutePath, Remote};

/// Timeout for name resolution, TCP and TLS together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Connect timeout for the instance metadata service. Short, because the service may not exist.
const METADATA_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How many seconds each attempt of a request may go without progress, until its response begins. A lost request is
/// repeated soon, and a slow store gets more time.
const STALL_SECONDS: [u64; 3] = [10, 20, 40];
/// Linux buffers up to this many bytes of a socket. Their progress is not visible, so they get extra time.
const SEND_BUFFER_BYTES: usize = 4 << 20;
/// The slowest upload for which that extra time is enough, in bytes per second.
const UPLOAD_RATE_MIN: usize = 64 << 10;
/// The extra time in which a store may join the parts of an upload.
const COMPLETION_TIME: Duration = Duration::from_secs(120);
/// Longest pause in the middle of a download.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a response that is read into memory as a whole. It is enough for a listing of a thousand names.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// After this many failures in a row that are not throttling, a request is given up: somebody may be waiting for the
/// message about a wrong endpoint.
const FAILURES_MAX: u32 = 4;
/// The headers with which S3 and Azure show that they keep a deleted or replaced object.
const VERSION_HEADERS: [&str; 4] = [
    "x-amz-version-id",
    "x-amz-delete-marker",
    "x-amz-object-lock-mode",
    "x-ms-version-id",
];

/// The HTTP transport to a store.
#[derive(Clone, Debug)]
pub(super) struct HttpTransport(Arc<TransportState>);

#[derive(Debug)]
struct TransportState {
    /// The `Content-MD5` signer; set only for S3.
    signer: OnceLock<Md5Signer>,
    /// The base URL of requests for the bucket, without a trailing `/`.
    base: String,
    /// Host and port of the base.
    authority: String,
    tls: Option<Arc<ClientConfig>>,
    proxy: Option<Url>,
    /// A thread makes one request at a time, and polls it itself. Threads without a failure have no entry.
    failures: Mutex<HashMap<ThreadId, Failures>>,
    keeps_versions: AtomicBool,
}

#[derive(Debug, Default)]
struct Failures {
    last: Option<RequestFailure>,
    /// The number of failures since the last other response.
    count: u32,
}

impl HttpTransport {
    /// Creates the transport and reads the CA certificates. No request is sent yet.
    pub(super) fn new(remote: &Remote) -> Result<HttpTransport, StoreError> {
        let mut base = remote.endpoint.clone();
        if remote.virtual_host {
            let host = base.host_str().unwrap_or_default();
            let host = format!("{}.{host}", remote.bucket);
            base.set_host(Some(&host))
                .map_err(|error| StoreError::Setup(format!("{host}: {error}")))?;
        }
        let ca_file = remote.ca_file.as_ref().map(AbsolutePath::as_path);
        Ok(HttpTransport(Arc::new(TransportState {
            signer: OnceLock::new(),
            base: base.as_str().trim_end_matches('/').to_owned(),
            authority: base.authority().to_owned(),
            tls: match base.scheme() {
                "https" => Some(client_config(ca_file)?),
                _ => None,
            },
            proxy: remote.proxy.clone(),
            failures: Mutex::default(),
            keeps_versions: AtomicBool::new(false),
        })))
    }

    pub(super) fn base(&self) -> &str {
        &self.0.base
    }

    /// Makes `signer` add a checksum to every upload.
    pub(super) fn sign_with(&self, signer: Md5Signer) {
        self.0.signer.get_or_init(|| signer);
    }

    /// Whether a response so far has shown that the bucket has versioning.
    pub(super) fn keeps_versions(&self) -> bool {
        self.0.keeps_versions.load(Ordering::Relaxed)
    }

    /// Why the last request of this thread failed, if it did.
    pub(super) fn last_failure(&self) -> Option<RequestFailure> {
        self.with_failures(|failures| failures.last.take())
    }

    fn record_failure(&self, failure: Option<RequestFailure>) {
        self.with_failures(|failures| failures.last = failure);
    }

    /// Calls `access` with the failures of this thread.
    fn with_failures<T>(&self, access: impl FnOnce(&mut Failures) -> T) -> T {
        let thread = std::thread::current().id();
        let mut all = self.0.failures.lock().unwrap_or_else(PoisonError::into_inner);
        let mut own = all.remove(&thread).unwrap_or_default();
        let result = access(&mut own);
        if own.last.is_some() || own.count > 0 {
            all.insert(thread, own);
        }
        result
    }

    /// The endpoint of a request: the store, or a credential service.
    fn endpoint(&self, uri: &Uri) -> Result<HttpEndpoint, StoreError> {
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_store = authority == self.0.authority;
        let is_secure = uri.scheme_str() == Some("https");
        let tls = match &self.0.tls {
            _ if !is_secure => None,
            Some(config) if is_store => Some(config.clone()),
            _ => Some(client_config(None)?),
        };
        let port = uri.port_u16().unwrap_or(if is_secure { 443 } else { 80 });
        let endpoint = HttpEndpoint::new(host, port, authority.to_owned(), tls);
        Ok(match &self.0.proxy {
            // The metadata service is reachable only from this machine, so it bypasses the proxy.
            Some(proxy) if is_store || is_secure => endpoint.with_proxy(proxy),
            _ => endpoint,
        })
    }

    async fn exchange(&self, request: HttpRequest) -> Result<Response<Incoming>, (HttpErrorKind, String)> {
        let (head, body) = request.into_parts();
        let endpoint = self
            .endpoint(&head.uri)
            .map_err(|error| (HttpErrorKind::Unknown, error.to_string()))?;
        let server = head.uri.authority();
        let is_store = server.is_some_and(|it| it.as_str() == self.0.authority);
        let limit = if !is_store && head.uri.scheme_str() == Some("http") {
            METADATA_CONNECT_TIMEOUT
        } else {
            CONNECT_TIMEOUT
        };
        let connect_error = |why: String| (HttpErrorKind::Connect, why);
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let body = body
            .collect()
            .await
            .map_err(|error| connect_error(error.to_string()))?
            .to_bytes();
        let draining = Duration::from_secs((body.len().min(SEND_BUFFER_BYTES) / UPLOAD_RATE_MIN) as u64);
        let extra_time = draining + processing_time(&head.method, &head.uri);

        // All our requests can be repeated, including the deletes, which the library would give up after a timeout.
        for seconds in STALL_SECONDS {
            let stream = endpoint
                .connect(limit)
                .await
                .map_err(|error| connect_error(root_cause(&error)))?;
            let mut request = endpoint.request(&head.method, path);
            if let Some(headers) = request.headers_mut() {
                headers.extend(head.headers.clone());
                if body.is_empty() && matches!(head.method, Method::POST | Method::PUT) {
                    // Google rejects a request that starts an upload without `Content-Length`.
                    headers.insert(header::CONTENT_LENGTH, 0.into());
                }
            }
            let stall_limit = Duration::from_secs(seconds) + extra_time;
            if let Some(response) =
                unless_stalled(stream, stall_limit, |stream| send(stream, request, body.clone())).await
            {
                return response.map_err(|error| (HttpErrorKind::Interrupted, root_cause(&*error)));
            }
        }

        // The library does not retry this kind of error.
        Err((
            HttpErrorKind::Unknown,
            format!("{} attempts timed out", STALL_SECONDS.len()),
        ))
    }

    /// Records an error response, and rewrites its status so that the library retries transient errors.
    fn classify_response(&self, server: &str, mut head: hyper::http::response::Parts, body: Bytes) -> HttpResponse {
        let text = String::from_utf8_lossy(&body);
        let is_refused = !head.status.is_success();
        if is_refused || is_error(&text) {
            let (code, message) = parse_error_body(&text);
            let status = head.status.as_u16();
            if is_transient(&code) {
                head.status = StatusCode::SERVICE_UNAVAILABLE;
            } else if !is_refused {
                head.status = StatusCode::BAD_REQUEST;
            }
            self.record_failure(Some(if server == self.0.authority {
                RequestFailure::Refused { status, code, message }
            } else {
                RequestFailure::NoKeys {
                    server: server.to_owned(),
                    cause: format!("status {status}"),
                }
            }));
        }
        HttpResponse::from_parts(head, body.into())
    }

    fn interrupted(&self, cause: String) -> HttpError {
        self.record_failure(Some(RequestFailure::Interrupted { cause: cause.clone() }));
        HttpError::new(HttpErrorKind::Interrupted, std::io::Error::other(cause))
    }
}

impl HttpConnector for HttpTransport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for HttpTransport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let resumes = self.with_failures(|failures| matches!(failures.last, Some(RequestFailure::Interrupted { .. })));
        if resumes {
            self.count_failure()?;
        }
        let response = self.attempt(request).await;
        let is_throttled =
            self.with_failures(|failures| failures.last.as_ref().is_some_and(RequestFailure::is_throttling));
        let has_failed = !response
            .as_ref()
            .is_ok_and(|it| !it.status().is_server_error() && it.status() != StatusCode::REQUEST_TIMEOUT);
        if has_failed && !is_throttled {
            self.count_failure()?;
        } else if !resumes {
            self.with_failures(|failures| failures.count = 0);
        }
        response
    }
}

impl HttpTransport {
    /// Fails, with a kind of error that the library does not retry, after too many failures in a row. The recorded
    /// failure has the cause.
    fn count_failure(&self) -> Result<(), HttpError> {
        let count = self.with_failures(|failures| {
            failures.count = (failures.count + 1) % FAILURES_MAX;
            failures.count
        });
        if count > 0 {
            return Ok(());
        }
        let cause = std::io::Error::other("too many failures");
        Err(HttpError::new(HttpErrorKind::Unknown, cause))
    }

    async fn attempt(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.record_failure(None);
        let request = match self.0.signer.get() {
            Some(signer) => signer.with_content_md5(request).await?,
            None => request,
        };
        let server = request.uri().authority().map(ToString::to_string).unwrap_or_default();
        // Amazon may send status 200 and then report an error in the body.
        let may_hide_errors = request.method() == Method::POST;
        let body_timeout = IDLE_TIMEOUT + processing_time(request.method(), request.uri());
        let response = self.exchange(request).await.map_err(|(kind, cause)| {
            let error = HttpError::new(kind, std::io::Error::other(cause.clone()));
            self.record_failure(Some(if server == self.0.authority {
                RequestFailure::Unreachable { cause }
            } else {
                let server = server.clone();
                RequestFailure::NoKeys { server, cause }
            }));
            error
        })?;
        let (head, body) = response.into_parts();
        // A bucket without versioning may report the version "null".
        let mut versions = VERSION_HEADERS.iter().filter_map(|name| head.headers.get(*name));
        if versions.any(|value| !["", "null", "false"].iter().any(|none| value == none)) {
            self.0.keeps_versions.store(true, Ordering::Relaxed);
        }
        if !head.status.is_success() || may_hide_errors {
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect();
            let body = timeout(body_timeout, body)
                .await
                .map_err(|_| self.interrupted("no complete response in time".to_owned()))?
                .map_err(|error| self.interrupted(root_cause(&*error)))?;
            return Ok(self.classify_response(&server, head, body.to_bytes()));
        }
        let transport = self.clone();
        let chunks = body.into_data_stream().timeout(IDLE_TIMEOUT);
        let chunks = StreamExt::map(chunks, move |chunk| match chunk {
            Ok(Ok(chunk)) => Ok(Frame::data(chunk)),
            Ok(Err(error)) => Err(transport.interrupted(root_cause(&error))),
            Err(_) => Err(transport.interrupted("the store stopped responding".to_owned())),
        });
        let body = HttpResponseBody::new(StreamBody::new(chunks));
        Ok(HttpResponse::from_parts(head, body))
    }
}

/// How long the store may work on a request in silence, beyond the usual timeouts.
fn processing_time(method: &Method, uri: &Uri) -> Duration {
    let query = uri.query().unwrap_or_default();
    let completes_upload = (method == Method::POST && query.contains("uploadId=")) || query.contains("comp=blocklist");
    if completes_upload {
        COMPLETION_TIME
    } else {
        Duration::ZERO
    }
}

fn client_config(ca_file: Option<&Path>) -> Result<Arc<ClientConfig>, StoreError> {
    let trusted = match ca_file {
        Some(path) => TrustStore::from_file(path).map_err(|error| format!("backup.remote.ca_file: {error}")),
        None => TrustStore::from_system().map_err(|_| {
            let install = PackageManager::local().install_advice("the public CA certificates", "ca-certificates");
            format!("this host has no system CA store; {install}, or set backup.remote.ca_file")
        }),
    };
    certificates::client_config(trusted.map_err(StoreError::Setup)?, None)
        .map_err(|error| StoreError::Setup(error.to_string()))
}
