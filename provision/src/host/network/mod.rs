//! The host's addresses and sockets, and the URLs of its member.

pub(crate) mod addresses;
mod own_urls;
pub(crate) mod tcp_sockets;

pub(crate) use own_urls::OwnUrls;
