//! The S3 server for the tests in containers: `s3_server ADDRESS:PORT DIRECTORY KEY SECRET`. Each subdirectory is a
//! bucket.
//!
//! While the directory `/faults` exists, the server logs and fails requests as `provision/tests/incidents/errors` describes.

use std::io::Write;

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use s3s::auth::SimpleAuth;
use s3s::service::S3ServiceBuilder;
use tokio::net::TcpListener;

#[tokio::main(flavor = "current_thread")]
async fn main() -> std::io::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [address, directory, key, secret] = arguments.try_into().expect("four arguments");
    let mut builder = S3ServiceBuilder::new(s3s_fs::FileSystem::new(directory).expect("a directory"));
    builder.set_auth(SimpleAuth::from_single(key, secret));
    let service = builder.build();
    let listener = TcpListener::bind(address).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        let service = service.clone();
        let respond = service_fn(move |request: Request<Incoming>| {
            let service = service.clone();
            async move {
                match injected_failure(&format!("bucket {} {}", request.method(), request.uri())) {
                    Some(response) => Ok(response),
                    None => service.call(request.map(s3s::Body::from)).await,
                }
            }
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), respond));
    }
}

fn injected_failure(call: &str) -> Option<Response<s3s::Body>> {
    let mut log = std::fs::File::options().append(true).open("/faults/calls").ok()?;
    log.write_all(format!("{call}\n").as_bytes()).expect("a writable log");

    let failing = std::fs::read_to_string("/faults/failing").ok()?;
    let (how, failing) = failing.trim_end().split_once(' ')?;
    if failing != call && failing != "bucket" {
        return None;
    }
    let (status, body) = match how {
        "message" => (StatusCode::FORBIDDEN, "<Error><Code>AccessDenied</Code></Error>"),
        "silent" => (StatusCode::FORBIDDEN, ""),
        _ => (StatusCode::OK, ""),
    };
    let response = Response::builder().status(status).body(body.to_owned().into());
    Some(response.expect("a response"))
}
