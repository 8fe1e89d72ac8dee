//! The host's addresses and sockets.

pub(crate) mod addresses;
pub(crate) mod tcp_sockets;
