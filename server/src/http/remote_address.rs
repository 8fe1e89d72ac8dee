//! The address of the client, as an extension of its requests.

use std::net::SocketAddr;

use http::Extensions;

/// The remote address of the connection of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RemoteAddress(pub(crate) SocketAddr);

/// The remote address of a request.
pub(crate) fn remote_address(extensions: &Extensions) -> Option<SocketAddr> {
    extensions.get().map(|RemoteAddress(address)| *address)
}
