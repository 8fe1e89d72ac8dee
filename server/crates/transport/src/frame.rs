//! Frames: the nine-byte header, types, flags and error codes.

use bytes::{BufMut, BytesMut};

/// Identifies a stream, which carries one request and its response.
pub type StreamId = u32;

/// The size of a frame header.
pub(crate) const FRAME_HEADER_BYTES: usize = 9;
/// The largest payload that every receiver must accept; this server does not advertise a larger one.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 16_384;
/// Stream ids and window sizes have 31 bits.
pub(crate) const MAX_31_BITS: u32 = u32::MAX >> 1;

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const PRIORITY: u8 = 2;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PUSH_PROMISE: u8 = 5;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;

pub(crate) const END_STREAM: u8 = 0x1;
pub(crate) const ACK: u8 = 0x1;
pub(crate) const END_HEADERS: u8 = 0x4;
pub(crate) const PADDED: u8 = 0x8;
pub(crate) const HAS_PRIORITY: u8 = 0x20;

/// An HTTP/2 error code (RFC 9113, section 7).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum ErrorCode {
    /// The stream or connection ends without an error.
    NoError = 0,
    /// A frame that the protocol does not allow.
    Protocol = 1,
    /// The server had an internal error.
    Internal = 2,
    /// The peer sent more data than the flow control window allowed.
    FlowControl = 3,
    /// A frame for a stream that has ended.
    StreamClosed = 5,
    /// A frame of the wrong size.
    FrameSize = 6,
    /// The request was not processed, and may be sent again.
    RefusedStream = 7,
    /// The stream is no longer needed.
    Cancel = 8,
    /// The header block cannot be decompressed.
    Compression = 9,
    /// The peer causes excessive load.
    EnhanceYourCalm = 11,
}

/// The header of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) length: usize,
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: StreamId,
}

impl FrameHeader {
    /// Parses a header; `None` if it is incomplete.
    pub(crate) fn read(bytes: &[u8]) -> Option<FrameHeader> {
        let head = bytes.first_chunk::<FRAME_HEADER_BYTES>()?;
        let [a, b, c, kind, flags, stream @ ..] = *head;
        Some(FrameHeader {
            length: u32::from_be_bytes([0, a, b, c]) as usize,
            kind,
            flags,
            stream: u32::from_be_bytes(stream) & MAX_31_BITS,
        })
    }

    pub(crate) fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

/// Appends the header of a frame with a payload of `length` bytes.
pub(crate) fn put_frame_header(out: &mut BytesMut, length: usize, kind: u8, flags: u8, stream: StreamId) {
    debug_assert!(length <= PAYLOAD_BYTES_MAX, "every client accepts a frame of this size");
    debug_assert!(stream <= MAX_31_BITS, "the reserved bit is not set");
    match kind {
        SETTINGS | PING | GOAWAY => debug_assert_eq!(stream, 0, "frame type {kind} belongs to the connection"),
        WINDOW_UPDATE => {}
        _ => debug_assert_ne!(stream, 0, "frame type {kind} belongs to a stream"),
    }

    let [_, length @ ..] = u32::try_from(length).expect("payloads are short").to_be_bytes();
    let [a, b, c, d] = stream.to_be_bytes();
    let [x, y, z] = length;
    out.put_slice(&[x, y, z, kind, flags, a, b, c, d]);
}

/// Appends a frame whose payload is one `u32`.
pub(crate) fn put_u32_frame(out: &mut BytesMut, kind: u8, stream: StreamId, number: u32) {
    debug_assert!(
        kind != WINDOW_UPDATE || (1..=MAX_31_BITS).contains(&number),
        "a window increment is valid (RFC 9113, section 6.9)"
    );

    put_frame_header(out, 4, kind, 0, stream);
    out.put_u32(number);
}
