//! Commands from other tasks to the task that owns a connection.

use bytes::Bytes;
use http::HeaderMap;
use http::response::Parts;
use tonic::Status;
use transport::{ErrorCode, StreamId};

use crate::sys::inbox::Inbox;

/// A command for the connection task.
pub(super) enum Command {
    /// This many bytes of a request body were consumed.
    Consumed(StreamId, usize),
    /// Send the response head; the flag is `END_STREAM`.
    Head(StreamId, Box<Parts>, bool),
    /// Send a chunk of the response body; the flag is `END_STREAM`.
    Data(StreamId, Bytes, bool),
    /// End the response with these trailers.
    Trailers(StreamId, HeaderMap),
    /// End the gRPC call at once with this status.
    Abort(StreamId, Status),
    /// Reset the stream: the response cannot be completed.
    Reset(StreamId, ErrorCode),
    /// An inline stream is ready to be polled.
    Wake(StreamId),
}

/// The queue of commands.
pub(super) type Mailbox = Inbox<Command>;
