//! A real S3 server on loopback: s3s, which verifies signatures and the size of parts, and stores objects as files.
//! [`violation`] adds the rules of Amazon that s3s lacks, for a bucket with Object Lock.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use aws_lc_rs::signature::{RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey};
use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use md5::{Digest, Md5};
use s3s::HttpError;
use s3s::auth::SimpleAuth;
use s3s::service::{S3Service, S3ServiceBuilder};
use tokio_rustls::TlsAcceptor;

pub(crate) const KEY: &str = "AKTEST";
pub(crate) const SECRET: &str = "test/secret+key=";
pub(crate) const BUCKET: &str = "backups";

/// An S3 server with its objects in the directory `BUCKET`. It runs until the test process ends.
pub(crate) struct S3Server {
    pub(crate) address: SocketAddr,
    dir: tempfile::TempDir,
    state: Arc<State>,
}

/// Shared by the server and the test.
#[derive(Default)]
struct State {
    refuses_deletes: AtomicBool,
    /// Objects with this text in their keys are in an archive tier.
    archived: Mutex<Option<String>>,
    /// The method, path and query of each request received so far.
    requests: Mutex<Vec<(Method, String)>>,
}

/// Options of a store.
#[derive(Default)]
pub(crate) struct S3Options {
    /// Certificate chain and key.
    pub(crate) tls: Option<Arc<rustls::ServerConfig>>,
    /// The size of the server's disk, in MiB.
    pub(crate) disk_mib: Option<u32>,
    /// If set, requires bearer tokens signed with this RSA key, like Google Cloud Storage, instead of AWS signatures.
    pub(crate) account: Option<Vec<u8>>,
    /// Whether listings include an unrelated object with an unusual name.
    pub(crate) is_shared: bool,
    /// Each download breaks after this many bytes.
    pub(crate) download_limit: Option<usize>,
    /// The first requests fail with these statuses.
    pub(crate) first_failures: Vec<StatusCode>,
    /// Whether the first request never gets a response.
    pub(crate) hangs_once: bool,
    /// Whether deletes report a delete marker, as they do in a bucket with versioning.
    pub(crate) is_versioned: bool,
}

impl S3Server {
    pub(crate) fn start(options: S3Options) -> S3Server {
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = dir.path().to_owned();
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
        listener.set_nonblocking(true).expect("nonblocking");
        let address = listener.local_addr().expect("an address");
        let state = Arc::new(State::default());
        let shared = Arc::clone(&state);
        let (ready, wait) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            if let Some(size) = options.disk_mib {
                mount_small_disk(&root, size);
            }
            std::fs::create_dir(root.join(BUCKET)).expect("a bucket");
            let files = s3s_fs::FileSystem::new(&root).expect("a file system");
            let mut builder = S3ServiceBuilder::new(files);
            if options.account.is_none() {
                builder.set_auth(SimpleAuth::from_single(KEY, SECRET));
            }
            let service = builder.build();
            ready.send(()).expect("a test");
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime
                .expect("a runtime")
                .block_on(serve(listener, service, options, shared));
        });
        wait.recv().expect("a store");
        S3Server { address, dir, state }
    }

    pub(crate) fn plain() -> S3Server {
        S3Server::start(S3Options::default())
    }

    /// Sets whether the server denies deletes from now on, as it would for an access key without the delete permission.
    pub(crate) fn refuse_deletes(&self, refuse: bool) {
        self.state.refuses_deletes.store(refuse, Ordering::SeqCst);
    }

    /// Refuses downloads of the objects with `text` in their keys, as for an archive tier. All others become readable.
    pub(crate) fn archive(&self, text: Option<&str>) {
        *self.state.archived.lock().expect("no panic") = text.map(str::to_owned);
    }

    /// The path and query of each request with this method so far, including refused ones. A listing is a `GET` with
    /// `list-type=2`.
    pub(crate) fn requests(&self, method: &str) -> Vec<String> {
        let requests = self.state.requests.lock().expect("no panic");
        requests
            .iter()
            .filter(|(used, _)| used == method)
            .map(|(_, target)| target.clone())
            .collect()
    }

    /// The files of all objects with this name.
    pub(crate) fn objects(&self, name: &str) -> Vec<PathBuf> {
        let mut found = Vec::new();
        collect_files(&self.dir.path().join(BUCKET), &mut found);
        found.retain(|path| path.ends_with(name));
        found.sort();
        found
    }

    /// Moves a directory of objects to the prefix of [`S3Server::section`].
    pub(crate) fn import(&self, objects: &Path) {
        let parent = self.dir.path().join(BUCKET).join("fleet");
        std::fs::create_dir(&parent).expect("a directory");
        std::fs::rename(objects, parent.join("one")).expect("moved");
    }

    /// The section `backup.remote` for this store, with `more` keys.
    pub(crate) fn section(&self, credentials: &Path, more: &str) -> String {
        section(&format!("http://{}", self.address), credentials, more)
    }
}

pub(crate) fn section(endpoint: &str, credentials: &Path, more: &str) -> String {
    // Most tests read or damage the objects.
    let clear_text = if more.contains("encrypt_to") {
        ""
    } else {
        "encrypt_to = []\n"
    };
    format!(
        "[backup.remote]\nkind = \"s3\"\nendpoint = \"{endpoint}\"\nbucket = \"{BUCKET}\"\n\
         prefix = \"fleet/one\"\ncredentials = \"{}\"\n{clear_text}{more}\n",
        credentials.display()
    )
}

pub(crate) fn credentials(dir: &Path, secret: &str) -> PathBuf {
    let path = dir.join("s3.credentials");
    let text = format!("[default]\naws_access_key_id = {KEY}\naws_secret_access_key = {secret}\n");
    std::fs::write(&path, text).expect("credentials");
    path
}

fn collect_files(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            collect_files(&path, found);
        } else {
            found.push(path);
        }
    }
}

/// Mounts a small file system at `root`, in a mount namespace private to this thread and its children.
fn mount_small_disk(root: &Path, size: u32) {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).expect("a mount namespace");
    let mount = |arguments: &[&str], target: &Path| {
        let status = Command::new("mount").args(arguments).arg(target).status();
        assert!(status.expect("mount").success(), "{arguments:?}");
    };
    mount(&["--make-rprivate"], Path::new("/"));
    let size = format!("size={size}m");
    mount(&["-t", "tmpfs", "-o", &size, "small-disk"], root);
}

async fn serve(listener: TcpListener, service: S3Service, options: S3Options, state: Arc<State>) {
    let listener = tokio::net::TcpListener::from_std(listener).expect("listener");
    let acceptor = options.tls.clone().map(TlsAcceptor::from);
    let options = Arc::new(options);
    let service = service_fn(move |request| {
        let (service, options, state) = (service.clone(), options.clone(), state.clone());
        async move { respond(request, &service, &options, &state).await }
    });
    loop {
        let (stream, _) = listener.accept().await.expect("accept");
        let (service, acceptor) = (service.clone(), acceptor.clone());
        tokio::spawn(async move {
            let builder = Builder::new(TokioExecutor::new());
            // A disconnecting client is not an error.
            let _ = match acceptor {
                Some(acceptor) => match acceptor.accept(stream).await {
                    Ok(stream) => builder.serve_connection(TokioIo::new(stream), service).await,
                    Err(_) => return,
                },
                None => builder.serve_connection(TokioIo::new(stream), service).await,
            };
        });
    }
}

async fn respond(
    request: Request<Incoming>,
    service: &S3Service,
    options: &S3Options,
    state: &State,
) -> Result<Response<s3s::Body>, HttpError> {
    let (mut head, body) = request.into_parts();
    let logged = (head.method.clone(), head.uri.to_string());
    let number = {
        let mut requests = state.requests.lock().expect("no panic");
        requests.push(logged);
        requests.len() - 1
    };
    if options.hangs_once && number == 0 {
        return std::future::pending().await;
    }
    if let Some(status) = options.first_failures.get(number) {
        return Ok(error_response(*status, "TryAgain", "Please try again"));
    }
    let body = body
        .collect()
        .await
        .map_err(|error| HttpError::from_std_error(error.into()))?
        .to_bytes();
    if let Some(account) = &options.account {
        let token = head.headers.remove(header::AUTHORIZATION);
        assert!(is_signed(token.as_ref(), account), "{token:?}");
    } else if let Some(refusal) = violation(&head, &body) {
        return Ok(refusal);
    }
    if head.method == Method::DELETE && state.refuses_deletes.load(Ordering::SeqCst) {
        return Ok(access_denied("Access Denied"));
    }
    let query = head.uri.query().unwrap_or_default().to_owned();
    let is_download = head.method == Method::GET && query.is_empty();
    let archived = state.archived.lock().expect("no panic").clone();
    if is_download && archived.is_some_and(|text| head.uri.path().contains(&text)) {
        let message = "The operation is not valid for the object's storage class";
        return Ok(error_response(StatusCode::FORBIDDEN, "InvalidObjectState", message));
    }
    let leaves_marker = options.is_versioned && head.method == Method::DELETE;
    let mut response = service.call(Request::from_parts(head, body.into())).await?;
    if leaves_marker {
        response
            .headers_mut()
            .insert("x-amz-delete-marker", HeaderValue::from_static("true"));
    }
    Ok(match options.download_limit {
        Some(limit) if is_download => truncated(response, limit).await,
        _ if options.is_shared => with_foreign_prefix(&query, response).await,
        _ => response,
    })
}

/// Amazon's response to a request with an unsigned header, or with a missing or wrong checksum.
fn violation(head: &Parts, body: &[u8]) -> Option<Response<s3s::Body>> {
    let value = |name: &str| head.headers.get(name).and_then(|it| it.to_str().ok());
    let signed = value("authorization")
        .and_then(|it| it.split_once("SignedHeaders=")?.1.split(',').next())
        .unwrap_or_default();
    let is_unsigned =
        |name: &str| (name == "content-md5" || name.starts_with("x-amz-")) && !signed.split(';').any(|it| it == name);
    if head.headers.keys().any(|name| is_unsigned(name.as_str())) {
        let message = "There were headers present in the request which were not signed";
        return Some(access_denied(message));
    }
    let (code, message) = match value("content-md5") {
        Some(digest) if digest != BASE64_STANDARD.encode(Md5::digest(body)) => (
            "BadDigest",
            "The Content-MD5 you specified did not match what we received",
        ),
        None if head.method == Method::PUT => (
            "InvalidRequest",
            "Content-MD5 is required for Put Object requests with Object Lock parameters",
        ),
        _ => return None,
    };
    Some(error_response(StatusCode::BAD_REQUEST, code, message))
}

fn access_denied(message: &str) -> Response<s3s::Body> {
    error_response(StatusCode::FORBIDDEN, "AccessDenied", message)
}

fn error_response(status: StatusCode, code: &str, message: &str) -> Response<s3s::Body> {
    let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
    let response = Response::builder().status(status).body(body.into());
    response.expect("a response")
}

/// Ends the body after `limit` bytes. It is then shorter than its `Content-Length`, so the connection is closed.
async fn truncated(response: Response<s3s::Body>, limit: usize) -> Response<s3s::Body> {
    let (head, body) = response.into_parts();
    let mut body = body.collect().await.expect("an object").to_bytes();
    body.truncate(limit);
    // Keep the stream pending for a moment, so that the server sends the data that it has buffered.
    let frame = Ok::<_, std::io::Error>(hyper::body::Frame::data(body));
    let frames = futures_util::stream::unfold(Some(frame), async |frame| {
        tokio::task::yield_now().await;
        Some((frame?, None))
    });
    let body = s3s::Body::http_body_unsync(http_body_util::StreamBody::new(frames));
    Response::from_parts(head, body)
}

/// Simulates the unrelated object `fleet/one//1.jpg` by adding its prefix to listings. The object itself cannot be
/// created, because its name is not a valid file name.
async fn with_foreign_prefix(query: &str, response: Response<s3s::Body>) -> Response<s3s::Body> {
    const DIR: &str = "fleet/one//";
    let value = |name: &str| {
        let mut pairs = url::form_urlencoded::parse(query.as_bytes());
        pairs.find_map(|(found, value)| (found == name).then_some(value))
    };
    let is_in_list = value("prefix").is_some_and(|prefix| DIR.starts_with(&*prefix));
    if value("delimiter").is_none() || !is_in_list {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let body = body.collect().await.expect("a list").to_bytes();
    let list = String::from_utf8(body.into()).expect("XML");
    let end = "</ListBucketResult>";
    let dir = format!("<CommonPrefixes><Prefix>{DIR}</Prefix></CommonPrefixes>{end}");
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(head, list.replace(end, &dir).into())
}

/// Whether `token` has the form `Bearer HEAD.CLAIMS.SIGNATURE` and is signed with the key of `account`.
fn is_signed(token: Option<&HeaderValue>, account: &[u8]) -> bool {
    let token = token.and_then(|token| token.to_str().ok()?.strip_prefix("Bearer "));
    let Some((signed, signature)) = token.and_then(|token| token.rsplit_once('.')) else {
        return false;
    };
    let signature = BASE64_URL_SAFE_NO_PAD.decode(signature).expect("base64");
    UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, account)
        .verify(signed.as_bytes(), &signature)
        .is_ok()
}

/// Starts a proxy to a store. The proxy fails permanently after it has forwarded `bytes` bytes.
pub(crate) fn failing_proxy(to: SocketAddr, bytes: u64) -> SocketAddr {
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
    let address = listener.local_addr().expect("an address");
    let left = Arc::new(AtomicU64::new(bytes));
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            if left.load(Ordering::SeqCst) == 0 {
                // Close the connection, as if the store were gone.
                drop(client);
                continue;
            }
            let store = TcpStream::connect(to).expect("the store");
            let streams = (store.try_clone(), client.try_clone());
            std::thread::spawn(move || {
                if let (Ok(mut store), Ok(mut client)) = streams {
                    let _ = std::io::copy(&mut store, &mut client);
                    let _ = client.shutdown(std::net::Shutdown::Write);
                }
            });
            let left = Arc::clone(&left);
            std::thread::spawn(move || forward_until_limit(&client, &store, &left));
        }
    });
    address
}

fn forward_until_limit(mut client: &TcpStream, mut store: &TcpStream, left: &AtomicU64) {
    use std::io::{Read, Write};
    let mut chunk = vec![0; 64 << 10];
    loop {
        let read = match client.read(&mut chunk) {
            Ok(0) | Err(_) => {
                let _ = store.shutdown(std::net::Shutdown::Write);
                return;
            }
            Ok(read) => read,
        };
        let taken = u64::try_from(read).expect("small");
        let before = left
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
                Some(left.saturating_sub(taken))
            })
            .expect("always some");
        if before <= taken {
            let _ = client.shutdown(std::net::Shutdown::Both);
            let _ = store.shutdown(std::net::Shutdown::Both);
            return;
        }
        if store.write_all(&chunk[..read]).is_err() {
            let _ = client.shutdown(std::net::Shutdown::Both);
            return;
        }
    }
}
