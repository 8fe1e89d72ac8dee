//! The server's side of HTTP/2 (RFC 9113) without sockets, tasks or clocks: bytes go in, requests come out; responses
//! go in, bytes come out.
//!
//! A [`Connection`] belongs to one client. Its owner, `http/http2` of the server,
//!
//! 1. reads what the socket has, and passes it to [`Connection::receive`], which adds [`Event`]s;
//! 2. answers with [`Connection::head`], [`Connection::data`] and [`Connection::trailers`];
//! 3. calls [`Connection::fill`], and writes [`Connection::output`] to the socket at once.
//!
//! The owner must not read while much output waits: that alone bounds what floods of any frame can cost.

mod connection;
mod frame;
mod head;
mod hpack;
mod output;
mod ring;
mod stream;

pub use connection::{Connection, Event, Failure, Limits, OUTPUT_BYTES_MAX};
pub use frame::{Code, StreamId};
pub use head::Head;
pub use hpack::Field;
pub use output::Output;
