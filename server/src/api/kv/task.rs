//! Serves the key-value calls that have a task of their own: large or compressed requests, streams, and calls from the
//! JSON gateway. The server that tonic generates is not used, because it would encode each response a second time, on
//! the runtime's threads.

use std::convert::Infallible;
use std::io::Write as _;

use bytes::{Buf, Bytes};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::{Stream, StreamExt, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::StreamBody;
use hyper::body::Frame;
use proto::etcdserverpb::CompactionResponse;
use tonic::body::Body;
use tonic::codec::{CompressionEncoding, DecodeBuf, Decoder, Streaming};
use tonic::{Code, Status};

use super::range_stream::RangeCursor;
use super::{KvService, budget, decode};
use crate::handle::credentials::{CallMetadata, Credentials};
use crate::handle::local_member::MESSAGE_OVERHEAD;
use crate::http::{CallBody, Disconnect, PREFIX_BYTES, UnaryResponse};

/// Serves one call of `etcdserverpb.KV`.
pub(in crate::api) async fn serve(
    kv: KvService,
    method: &str,
    request: Request<CallBody>,
) -> Result<Response<Body>, Status> {
    let (mut head, body) = request.into_parts();
    let metadata = CallMetadata::from_headers(&head.headers);
    let credentials = metadata.credentials(head.extensions.get());
    let is_gzip = metadata.is_gzip();
    let bytes_max = kv.member.limits.request_bytes + MESSAGE_OVERHEAD;
    let encoding = is_gzip.then_some(CompressionEncoding::Gzip);
    let message = Streaming::new_request(RawDecoder, body, encoding, Some(bytes_max))
        .message()
        .await?
        .ok_or_else(|| Status::internal("Missing request message."))?;
    let encoded = match method {
        "RangeStream" => {
            let cursor = RangeCursor::open(&kv, credentials, decode(message)?).await?;
            let disconnect = head.extensions.remove::<Disconnect>();
            let messages = range_stream(kv, cursor, is_gzip, disconnect);
            return Ok(respond(messages, is_gzip));
        }
        "Compact" => compact(&kv, &credentials, message).await?,
        _ => {
            let request = kv.decode(method, message)?;
            kv.clone().execute(credentials, request).await?
        }
    };
    let permit = encoded.permit.clone();
    let message = to_message(&kv, encoded, is_gzip).await?;
    let mut response = respond(stream::iter([Ok(message)]), is_gzip);
    if permit.is_reserved() {
        response.extensions_mut().insert(permit);
    }
    Ok(response)
}

async fn compact(kv: &KvService, credentials: &Credentials, message: Bytes) -> Result<UnaryResponse, Status> {
    let (member, request) = (&kv.member, decode(message)?);
    let caller = member.caller_in(&member.state(), credentials)?;
    caller.require_root(&member.state())?;
    let header = member.header(member.compact(&caller, request).await?);
    budget::run(member, move |budget| {
        budget.encode(&caller, &CompactionResponse { header })
    })
    .await
}

/// Returns the messages of a range stream. Each message is read only when the connection can accept it, and holds its
/// memory permit until it is sent.
fn range_stream(
    kv: KvService,
    cursor: RangeCursor,
    is_gzip: bool,
    disconnect: Option<Disconnect>,
) -> impl Stream<Item = Result<Bytes, Status>> {
    stream::try_unfold(Some(cursor), move |cursor| {
        let (kv, disconnect) = (kv.clone(), disconnect.clone());
        async move {
            let Some(cursor) = cursor else {
                return Ok(None);
            };
            let (encoded, rest) = budget::run(&kv.member, move |budget| cursor.next(budget)).await?;
            let permit = encoded.permit.clone();
            let message = to_message(&kv, encoded, is_gzip).await?;
            if let Some(Disconnect(connection)) = &disconnect {
                permit.mark_sending(connection);
            }
            Ok(Some((permit.attach_to(message), rest)))
        }
    })
}

/// Converts a response to the bytes to send, including the gRPC prefix. The message is compressed if `is_gzip` is set.
async fn to_message(kv: &KvService, encoded: UnaryResponse, is_gzip: bool) -> Result<Bytes, Status> {
    let message = encoded.into_bytes();
    if !is_gzip {
        return Ok(message);
    }
    budget::run(&kv.member, move |budget| {
        // Compressing takes about thirty times as long as copying, so the size is scaled up for the budget check.
        budget.check_bytes(message.len().saturating_mul(32))?;
        Ok(compress(&message[PREFIX_BYTES..]))
    })
    .await
}

fn compress(message: &[u8]) -> Bytes {
    let mut encoder = GzEncoder::new(vec![1; PREFIX_BYTES], Compression::fast());
    let mut framed = encoder
        .write_all(message)
        .and_then(|()| encoder.finish())
        .expect("writing to memory does not fail");
    let length = u32::try_from(framed.len() - PREFIX_BYTES).expect("responses are below 2 GiB");
    framed[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
    framed.into()
}

/// Builds a response that streams `messages`. An error in the stream becomes the gRPC status of the response.
fn respond(messages: impl Stream<Item = Result<Bytes, Status>> + Send + 'static, is_gzip: bool) -> Response<Body> {
    let frames = stream::unfold(Some(Box::pin(messages)), async |messages| {
        let mut messages = messages?;
        let status = match messages.next().await {
            Some(Ok(message)) => return Some((Frame::data(message), Some(messages))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        Some((Frame::trailers(trailers(&status)), None))
    });
    grpc_response(frames, is_gzip)
}

/// Builds a gRPC response whose body consists of `frames`.
pub(in crate::api) fn grpc_response(
    frames: impl Stream<Item = Frame<Bytes>> + Send + 'static,
    is_gzip: bool,
) -> Response<Body> {
    let mut response = Response::new(Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>))));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    if is_gzip {
        headers.insert("grpc-encoding", HeaderValue::from_static("gzip"));
    }
    response
}

pub(in crate::api) fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    if status.add_header(&mut trailers).is_err() {
        trailers.insert("grpc-status", HeaderValue::from(Code::Unknown as i32));
    }
    trailers
}

/// A decoder that returns the raw bytes of each message.
struct RawDecoder;

impl Decoder for RawDecoder {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
