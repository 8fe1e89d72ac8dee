//! The host's addresses and sockets, and the URLs of its member.

pub(crate) mod addresses;
pub(crate) mod admission;
mod own_urls;
mod ruleset;
pub(crate) mod tcp_sockets;

pub(crate) use own_urls::OwnUrls;
