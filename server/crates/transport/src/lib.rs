//! The server side of HTTP/2 (RFC 9113), sans-I/O: no sockets, tasks or clocks. Bytes go in and requests come out;
//! responses go in and bytes come out.
//!
//! A [`Connection`] belongs to one client. Its owner, `http/http2` of the server,
//!
//! 1. reads from the socket and passes the bytes to [`Connection::receive`], which adds [`Event`]s;
//! 2. responds with [`Connection::send_headers`], [`Connection::send_data`] and [`Connection::send_trailers`];
//! 3. calls [`Connection::fill`], and writes [`Connection::output`] to the socket in one write.
//!
//! The owner must stop reading from the socket while much output is pending. This backpressure is the only limit on the
//! resources that a client can consume by flooding the connection with frames.

mod closed_streams;
mod connection;
mod frame;
mod head;
mod hpack;
mod output;
mod stream;

pub use connection::{Connection, ConnectionError, Event, Limits, OUTPUT_BYTES_MAX};
pub use frame::{ErrorCode, StreamId};
pub use head::RequestHead;
pub use hpack::HeaderField;
pub use output::OutputBuffer;
