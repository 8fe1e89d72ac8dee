//! What other tasks ask of the task that owns a connection.

use bytes::Bytes;
use http::HeaderMap;
use http::response::Parts;
use tonic::Status;
use transport::{Code, StreamId};

use crate::inbox::Inbox;

/// A request to the owner of a connection.
pub(super) enum Command {
    /// The body of a request was taken so far.
    Taken(StreamId, usize),
    /// Send the head of a response, which ends with it or not.
    Head(StreamId, Box<Parts>, bool),
    /// Send a part of its body, which ends with it or not.
    Data(StreamId, Bytes, bool),
    /// End it with these fields.
    Trailers(StreamId, HeaderMap),
    /// End the gRPC call at once with this status.
    Abort(StreamId, Status),
    /// It cannot be completed.
    Reset(StreamId, Code),
    /// A stream that is answered within the task of the connection has something to do.
    GoOn(StreamId),
}

/// The requests, in order.
pub(super) type Mailbox = Inbox<Command>;
