//! Interprets the head of a request.

use std::time::Duration;

use bytes::Bytes;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderName, HeaderValue, Method, Request, Uri, Version};
use tonic::Status;
use transport::RequestHead;

use crate::http::call_timeouts::parse_timeout;
use crate::rpc::methods;

pub(super) fn field<'h>(head: &'h RequestHead, name: &str) -> Option<&'h Bytes> {
    let field = head.fields.iter().find(|field| field.name == name)?;
    Some(&field.value)
}

/// Whether this is a well-formed gRPC call.
pub(super) fn is_grpc(head: &RequestHead) -> bool {
    let subtype = field(head, "content-type").and_then(|it| it.strip_prefix(b"application/grpc"));
    head.method == "POST" && matches!(subtype, Some([] | [b'+' | b';', ..]))
}

/// The timeout that the client has set for a gRPC call.
pub(super) fn timeout(head: &RequestHead) -> Result<Option<Duration>, Status> {
    let Some(value) = field(head, "grpc-timeout").filter(|_| is_grpc(head)) else {
        return Ok(None);
    };
    let malformed = || {
        let value = String::from_utf8_lossy(value);
        Status::internal(format!("malformed grpc-timeout: {value:?}"))
    };
    parse_timeout(value).map(Some).ok_or_else(malformed)
}

/// Converts the head to an `http::Request`; `None` if it is invalid.
pub(super) fn to_request(head: RequestHead) -> Option<Request<()>> {
    let mut uri = http::uri::Parts::default();
    uri.path_and_query = Some(PathAndQuery::from_maybe_shared(head.path).ok()?);
    // gRPC's C library sends its whole target as the authority. The target may be a list of addresses or the path of a
    // socket, so an invalid authority is ignored.
    uri.authority = head.authority.and_then(|it| Authority::from_maybe_shared(it).ok());
    if uri.authority.is_some() {
        uri.scheme = Some(Scheme::try_from(&head.scheme[..]).ok()?);
    }
    let mut request = Request::new(());
    *request.method_mut() = Method::from_bytes(&head.method).ok()?;
    *request.uri_mut() = Uri::from_parts(uri).ok()?;
    *request.version_mut() = Version::HTTP_2;
    let headers = request.headers_mut();
    headers.reserve(head.fields.len());
    for field in head.fields {
        let name = HeaderName::from_bytes(&field.name).ok()?;
        headers.append(name, HeaderValue::from_maybe_shared(field.value).ok()?);
    }
    Some(request)
}

/// Whether the response to a request is a stream of messages.
pub(super) fn is_stream<B>(request: &Request<B>) -> bool {
    let path = request.uri().path();
    let call = methods::find(path).or_else(|| methods::find_by_gateway_path(path));
    call.is_some_and(methods::RpcMethod::is_stream)
}
