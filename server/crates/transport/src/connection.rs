//! One client's connection: parses frames, enforces the protocol, and encodes responses as frames.

mod invariants;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use foldhash::fast::RandomState;

use crate::closed_streams::{CloseReason, ClosedStreams};
use crate::frame::{
    ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, ErrorCode, FRAME_HEADER_BYTES, FrameHeader, GOAWAY, HAS_PRIORITY,
    HEADERS, MAX_31_BITS, PADDED, PAYLOAD_BYTES_MAX, PING, PRIORITY, PUSH_PROMISE, RST_STREAM, SETTINGS, StreamId,
    WINDOW_UPDATE, put_frame_header, put_u32_frame,
};
use crate::head::{HeadBuilder, HeadError, RequestHead};
use crate::hpack::{Decoder, Encoder, HeaderField};
use crate::output::{OutputBuffer, ZERO_COPY_BYTES_MIN};
use crate::stream::{QueuedItem, Stream};

/// The initial flow control window of a connection or stream.
const DEFAULT_WINDOW_BYTES: u32 = 65_535;
/// Maximum number of bytes buffered for the socket, about the amount of one write. Further data waits in the queue of
/// its stream.
pub const OUTPUT_BYTES_MAX: usize = 512 << 10;
/// An oversized header block of up to this many times [`Limits::head_bytes`] is still decoded, and only its stream is
/// rejected. An even larger block is a connection error.
const HEAD_EXCESS_MAX: usize = 16;
/// Maximum number of frames per header block.
const HEAD_FRAMES_MAX: u32 = 128;
/// Payload of the ping that follows the first GOAWAY of a graceful shutdown. Once the client acknowledges this ping,
/// all requests that were in flight have arrived.
const SHUTDOWN_PING: [u8; 8] = *b"the end.";

const HEADER_TABLE_SIZE: u16 = 1;
const ENABLE_PUSH: u16 = 2;
const MAX_CONCURRENT_STREAMS: u16 = 3;
const INITIAL_WINDOW_SIZE: u16 = 4;
const MAX_FRAME_SIZE: u16 = 5;
const MAX_HEADER_LIST_SIZE: u16 = 6;

/// Limits for a client.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum number of concurrent streams.
    pub streams: u32,
    /// The receive window of a stream, in bytes.
    pub stream_window: u32,
    /// The receive window of the connection, in bytes.
    pub connection_window: u32,
    /// Maximum size of a request's header list, in bytes.
    pub head_bytes: u32,
}

/// An event caused by the client.
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    /// The client opened a stream.
    Request {
        /// The stream of the request and its response.
        stream: StreamId,
        /// The request head. Consecutive requests with identical heads share one allocation.
        head: Arc<RequestHead>,
        /// Whether there is no body.
        end_stream: bool,
    },
    /// The client sent a chunk of a body. Call [`Connection::release`] once it is consumed.
    Data {
        /// The stream of the request.
        stream: StreamId,
        bytes: Bytes,
        /// Whether this is the last chunk.
        end_stream: bool,
    },
    /// The stream was reset before its response was complete, because the client canceled the request or caused a
    /// stream error.
    Reset(StreamId),
    /// The client acknowledged a ping.
    Pong,
}

/// A connection error. [`Connection::output`] contains the GOAWAY frame for the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionError {
    /// The HTTP/2 error code.
    pub code: ErrorCode,
    /// A description of the violation.
    pub what: &'static str,
}

const WINDOW_OVERFLOW: ConnectionError = ConnectionError {
    code: ErrorCode::FlowControl,
    what: "flow control window exceeds 2^31 - 1",
};

/// A header block, which may span several frames.
struct HeaderBlock {
    stream: StreamId,
    end_stream: bool,
    depends_on_itself: bool,
    bytes: Vec<u8>,
    frames: u32,
}

/// The last header block that consisted only of indexed fields, with its decoded head. Clients repeat such blocks.
struct CachedHead {
    bytes: Bytes,
    /// The version of the decoder's dynamic table when the block was decoded.
    table: u64,
    head: Arc<RequestHead>,
    length: Option<u64>,
}

/// The headers of a gRPC response, and the trailers of a successful call.
const GRPC_RESPONSE_HEADERS: [(&[u8], &[u8]); 2] = [(b":status", b"200"), (b"content-type", b"application/grpc")];
const GRPC_OK_TRAILERS: [(&[u8], &[u8]); 1] = [(b"grpc-status", b"0")];

/// An encoded block of indexed fields. It is reused for every response until the dynamic table changes.
#[derive(Default)]
struct CachedBlock {
    bytes: BytesMut,
    table: Option<u64>,
}

impl CachedBlock {
    fn update(&mut self, fields: &[(&[u8], &[u8])], encoder: &mut Encoder) {
        let table = encoder.table_state();
        if table.is_some() && table == self.table {
            return;
        }
        self.bytes.clear();
        for (name, value) in fields {
            encoder.encode(name, value, &mut self.bytes);
        }
        self.table = table.filter(|table| encoder.table_state() == Some(*table));
    }
}

/// The server side of an HTTP/2 connection.
pub struct Connection {
    limits: Limits,
    decoder: Decoder,
    cached_head: Option<CachedHead>,
    encoder: Encoder,
    response_headers: CachedBlock,
    ok_trailers: CachedBlock,
    out: OutputBuffer,
    streams: HashMap<StreamId, Stream, RandomState>,
    /// The highest stream that the client has opened.
    highest_stream: StreamId,
    closed: ClosedStreams,
    block: Option<HeaderBlock>,
    has_settings: bool,
    /// The connection's receive window.
    receive_window: i64,
    /// Consumed bytes that have not been returned to the client in a `WINDOW_UPDATE` yet.
    pending_window_update: u32,
    /// The connection's send window.
    send_window: i64,
    /// The send window of a new stream.
    initial_send_window: i64,
    /// Streams that have something to send and enough stream window to send it.
    ready: VecDeque<StreamId>,
    /// The last stream ID in the GOAWAY that this side sent; later streams are ignored.
    last_served: Option<StreamId>,
    /// The client has sent GOAWAY.
    has_client_goaway: bool,
}

fn fail<T>(code: ErrorCode, what: &'static str) -> Result<T, ConnectionError> {
    Err(ConnectionError { code, what })
}

impl Connection {
    /// Creates a connection whose 24-byte client preface has already been read.
    #[must_use]
    pub fn new(limits: Limits) -> Connection {
        let mut connection = Connection {
            limits,
            decoder: Decoder::default(),
            cached_head: None,
            encoder: Encoder::default(),
            response_headers: CachedBlock::default(),
            ok_trailers: CachedBlock::default(),
            out: OutputBuffer::default(),
            streams: HashMap::default(),
            highest_stream: 0,
            closed: ClosedStreams::default(),
            block: None,
            has_settings: false,
            receive_window: i64::from(limits.connection_window.max(DEFAULT_WINDOW_BYTES)),
            pending_window_update: 0,
            send_window: i64::from(DEFAULT_WINDOW_BYTES),
            initial_send_window: i64::from(DEFAULT_WINDOW_BYTES),
            ready: VecDeque::new(),
            last_served: None,
            has_client_goaway: false,
        };
        let settings = [
            (MAX_CONCURRENT_STREAMS, limits.streams),
            (INITIAL_WINDOW_SIZE, limits.stream_window),
            (MAX_HEADER_LIST_SIZE, limits.head_bytes),
        ];
        put_frame_header(connection.out.tail(), 6 * settings.len(), SETTINGS, 0, 0);
        for (name, value) in settings {
            connection.out.tail().put_u16(name);
            connection.out.tail().put_u32(value);
        }
        let increment = limits.connection_window.saturating_sub(DEFAULT_WINDOW_BYTES);
        if increment > 0 {
            put_u32_frame(connection.out.tail(), WINDOW_UPDATE, 0, increment);
        }
        connection
    }

    /// Processes all complete frames in `input`.
    ///
    /// # Errors
    /// On a connection error. The caller must write the output and close the connection.
    pub fn receive(&mut self, input: &mut BytesMut, events: &mut Vec<Event>) -> Result<(), ConnectionError> {
        let received = self.process_frames(input, events);
        if let Err(failure) = received {
            self.go_away(failure.code);
        }
        self.debug_assert_invariants();
        received
    }

    fn process_frames(&mut self, input: &mut BytesMut, events: &mut Vec<Event>) -> Result<(), ConnectionError> {
        while let Some(head) = FrameHeader::read(input) {
            if head.length > PAYLOAD_BYTES_MAX {
                return fail(ErrorCode::FrameSize, "a frame is larger than allowed");
            }
            if input.len() < FRAME_HEADER_BYTES + head.length {
                break;
            }
            if !self.has_settings && head.kind != SETTINGS {
                return fail(ErrorCode::Protocol, "the first frame is not SETTINGS");
            }
            let continues = |block: &HeaderBlock| head.kind == CONTINUATION && head.stream == block.stream;
            if !self.block.as_ref().is_none_or(continues) {
                return fail(ErrorCode::Protocol, "expected CONTINUATION for the open header block");
            }
            input.advance(FRAME_HEADER_BYTES);
            if head.kind == DATA {
                let payload = input.split_to(head.length).freeze();
                self.on_data(head, payload, events)?;
            } else {
                self.on_frame(head, &input[..head.length], events)?;
                input.advance(head.length);
            }
        }
        Ok(())
    }

    fn on_frame(&mut self, head: FrameHeader, payload: &[u8], events: &mut Vec<Event>) -> Result<(), ConnectionError> {
        let is_connection_frame = matches!(head.kind, SETTINGS | PING | GOAWAY);
        let is_stream_frame = matches!(head.kind, HEADERS | PRIORITY | RST_STREAM | CONTINUATION);
        if is_connection_frame && head.stream != 0 || is_stream_frame && head.stream == 0 {
            return fail(ErrorCode::Protocol, "invalid stream ID for this frame type");
        }
        match head.kind {
            HEADERS => self.on_headers(head, payload, events),
            CONTINUATION => self.on_continuation(head, payload, events),
            SETTINGS => self.on_settings(head, payload),
            WINDOW_UPDATE => self.on_window_update(head.stream, payload, events),
            RST_STREAM => self.on_rst_stream(head.stream, payload, events),
            PING => self.on_ping(head, payload, events),
            GOAWAY => {
                self.has_client_goaway = true;
                Ok(())
            }
            PRIORITY => self.on_priority(head.stream, payload, events),
            PUSH_PROMISE => fail(ErrorCode::Protocol, "a client cannot push"),
            // Frames of unknown types are ignored.
            _ => Ok(()),
        }
    }

    fn on_data(
        &mut self,
        head: FrameHeader,
        mut payload: Bytes,
        events: &mut Vec<Event>,
    ) -> Result<(), ConnectionError> {
        let size = payload.len();
        self.receive_window -= size as i64;
        if self.receive_window < 0 {
            return fail(ErrorCode::FlowControl, "more data than the window allows");
        }
        if head.has(PADDED) {
            let content = unpadded(&payload)?.len();
            payload = payload.slice(1..=content);
        }
        let (id, end_stream) = (head.stream, head.has(END_STREAM));
        let Some(stream) = self.streams.get_mut(&id) else {
            self.release(id, size);
            return self.on_data_for_closed_stream(id);
        };
        if stream.is_remote_closed {
            self.release(id, size);
            self.stream_error(id, ErrorCode::StreamClosed, events);
            return Ok(());
        }
        stream.receive_window -= size as i64;
        let is_within = stream.receive_window >= 0;
        if !is_within || !stream.receive(payload.len(), end_stream) {
            let code = if is_within {
                ErrorCode::Protocol
            } else {
                ErrorCode::FlowControl
            };
            self.release(id, size);
            self.stream_error(id, code, events);
            return Ok(());
        }
        self.release(id, size - payload.len());
        events.push(Event::Data {
            stream: id,
            bytes: payload,
            end_stream,
        });
        Ok(())
    }

    /// Handles a DATA frame for a stream that is not open.
    fn on_data_for_closed_stream(&mut self, id: StreamId) -> Result<(), ConnectionError> {
        if id > self.highest_stream || id.is_multiple_of(2) {
            return fail(ErrorCode::Protocol, "data for a stream that does not exist");
        }
        if self.closed.find(id) != Some(CloseReason::LocalReset) {
            self.put_reset(id, ErrorCode::StreamClosed);
        }
        Ok(())
    }

    fn on_headers(
        &mut self,
        head: FrameHeader,
        payload: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), ConnectionError> {
        let mut content = if head.has(PADDED) { unpadded(payload)? } else { payload };
        let mut depends_on_itself = false;
        if head.has(HAS_PRIORITY) {
            let Some((priority, rest)) = content.split_first_chunk::<5>() else {
                return fail(
                    ErrorCode::FrameSize,
                    "HEADERS frame is too short for its priority fields",
                );
            };
            depends_on_itself = dependency(priority) == head.stream;
            content = rest;
        }
        let mut block = HeaderBlock {
            stream: head.stream,
            end_stream: head.has(END_STREAM),
            depends_on_itself,
            bytes: Vec::new(),
            frames: 1,
        };
        if head.has(END_HEADERS) {
            return self.on_header_block(&block, content, events);
        }
        block.bytes = content.to_vec();
        self.block = Some(block);
        Ok(())
    }

    fn on_continuation(
        &mut self,
        head: FrameHeader,
        payload: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), ConnectionError> {
        let Some(mut block) = self.block.take() else {
            return fail(ErrorCode::Protocol, "CONTINUATION without an open header block");
        };
        block.bytes.extend_from_slice(payload);
        block.frames += 1;
        let bytes_max = HEAD_EXCESS_MAX * self.limits.head_bytes as usize;
        if block.frames > HEAD_FRAMES_MAX || block.bytes.len() > bytes_max {
            return fail(ErrorCode::EnhanceYourCalm, "header block is too large");
        }
        if head.has(END_HEADERS) {
            let bytes = std::mem::take(&mut block.bytes);
            return self.on_header_block(&block, &bytes, events);
        }
        self.block = Some(block);
        Ok(())
    }

    fn on_header_block(
        &mut self,
        block: &HeaderBlock,
        bytes: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), ConnectionError> {
        let id = block.stream;
        let is_next = !id.is_multiple_of(2) && id > self.highest_stream && self.last_served.is_none();
        if let Some(last) = &self.cached_head
            && is_next
            && last.bytes == bytes
            && last.table == self.decoder.table_state()
        {
            self.highest_stream = id;
            let head = (last.head.clone(), last.length);
            self.open_stream(block, Ok(head), events);
            return Ok(());
        }
        let mut builder = HeadBuilder::new(self.limits.head_bytes as usize);
        let decoded = self.decoder.decode(bytes, |field| builder.add(field));
        if decoded.is_err() {
            return fail(ErrorCode::Compression, "header block cannot be decoded");
        }
        if let Some(stream) = self.streams.get_mut(&id) {
            if stream.is_remote_closed {
                self.stream_error(id, ErrorCode::StreamClosed, events);
            } else if !block.end_stream || !builder.are_trailers() || !stream.receive(0, true) {
                self.stream_error(id, ErrorCode::Protocol, events);
            } else {
                events.push(Event::Data {
                    stream: id,
                    bytes: Bytes::new(),
                    end_stream: true,
                });
            }
            return Ok(());
        }
        if id.is_multiple_of(2) {
            return fail(ErrorCode::Protocol, "client stream IDs must be odd");
        }
        if id <= self.highest_stream {
            return match self.closed.find(id) {
                Some(CloseReason::LocalReset) => {
                    if !block.end_stream || !builder.are_trailers() {
                        self.put_reset(id, ErrorCode::Protocol);
                    }
                    Ok(())
                }
                Some(CloseReason::Finished) => fail(ErrorCode::StreamClosed, "HEADERS frame on a closed stream"),
                None => fail(ErrorCode::Protocol, "new stream ID is lower than an earlier one"),
            };
        }
        self.highest_stream = id;
        if self.last_served.is_some_and(|last| id > last) {
            self.closed.add(id, CloseReason::LocalReset);
            return Ok(());
        }
        let head = builder.finish().map(|(head, length)| (Arc::new(head), length));
        if let Ok((head, length)) = &head
            && Decoder::is_fully_indexed(bytes)
        {
            self.cached_head = Some(CachedHead {
                bytes: Bytes::copy_from_slice(bytes),
                table: self.decoder.table_state(),
                head: head.clone(),
                length: *length,
            });
        }
        self.open_stream(block, head, events);
        Ok(())
    }

    fn open_stream(
        &mut self,
        block: &HeaderBlock,
        head: Result<(Arc<RequestHead>, Option<u64>), HeadError>,
        events: &mut Vec<Event>,
    ) {
        debug_assert!(!self.is_open(block.stream), "a stream is opened once");

        let id = block.stream;
        if self.streams.len() >= self.limits.streams as usize {
            self.send_reset(id, ErrorCode::RefusedStream);
            return;
        }
        let (head, length) = match head {
            Ok(head) if !block.depends_on_itself => head,
            Err(HeadError::TooLarge) => {
                let stream = Stream::new(self.limits.stream_window, self.initial_send_window, None);
                self.streams.insert(id, stream);
                self.send_headers(id, 431, std::iter::empty(), true);
                return;
            }
            _ => {
                self.send_reset(id, ErrorCode::Protocol);
                return;
            }
        };
        let mut stream = Stream::new(self.limits.stream_window, self.initial_send_window, length);
        if block.end_stream && !stream.receive(0, true) {
            self.send_reset(id, ErrorCode::Protocol);
            return;
        }
        self.streams.insert(id, stream);
        events.push(Event::Request {
            stream: id,
            head,
            end_stream: block.end_stream,
        });
    }

    /// Sends `RST_STREAM` and records the stream as closed. No event is emitted.
    fn send_reset(&mut self, id: StreamId, code: ErrorCode) {
        debug_assert!(!self.is_open(id), "a stream is removed before it is reset");
        self.put_reset(id, code);
        self.closed.add(id, CloseReason::LocalReset);
    }

    fn put_reset(&mut self, id: StreamId, code: ErrorCode) {
        put_u32_frame(self.out.tail(), RST_STREAM, id, code as u32);
    }

    fn on_settings(&mut self, head: FrameHeader, mut payload: &[u8]) -> Result<(), ConnectionError> {
        if head.has(ACK) {
            return if payload.is_empty() && self.has_settings {
                Ok(())
            } else {
                fail(ErrorCode::FrameSize, "SETTINGS acknowledgement has a payload")
            };
        }
        if !payload.len().is_multiple_of(6) {
            return fail(ErrorCode::FrameSize, "SETTINGS length is not a multiple of 6");
        }
        self.has_settings = true;
        while !payload.is_empty() {
            let (name, value) = (payload.get_u16(), payload.get_u32());
            match name {
                HEADER_TABLE_SIZE => self.encoder.set_max_table_size(value),
                ENABLE_PUSH if value > 1 => {
                    return fail(ErrorCode::Protocol, "SETTINGS_ENABLE_PUSH must be 0 or 1");
                }
                INITIAL_WINDOW_SIZE => self.set_initial_window(value)?,
                // The value is validated but not stored, because this server never sends frames larger than the
                // minimum.
                MAX_FRAME_SIZE if !(16_384..1 << 24).contains(&value) => {
                    return fail(ErrorCode::Protocol, "SETTINGS_MAX_FRAME_SIZE is out of range");
                }
                _ => {}
            }
        }
        put_frame_header(self.out.tail(), 0, SETTINGS, ACK, 0);
        Ok(())
    }

    fn set_initial_window(&mut self, size: u32) -> Result<(), ConnectionError> {
        if size > MAX_31_BITS {
            return Err(WINDOW_OVERFLOW);
        }
        let change = i64::from(size) - self.initial_send_window;
        self.initial_send_window = i64::from(size);
        for (id, stream) in &mut self.streams {
            stream.send_window += change;
            if stream.send_window > i64::from(MAX_31_BITS) {
                return Err(WINDOW_OVERFLOW);
            }
            if !stream.is_ready && stream.can_send() {
                stream.is_ready = true;
                self.ready.push_back(*id);
            }
        }
        Ok(())
    }

    fn on_window_update(
        &mut self,
        id: StreamId,
        payload: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), ConnectionError> {
        let Ok(increment) = <[u8; 4]>::try_from(payload) else {
            return fail(ErrorCode::FrameSize, "WINDOW_UPDATE length is not 4");
        };
        let increment = i64::from(u32::from_be_bytes(increment) & MAX_31_BITS);
        let max = i64::from(MAX_31_BITS);
        if id == 0 {
            self.send_window += increment;
            return match increment {
                0 => fail(ErrorCode::Protocol, "WINDOW_UPDATE increment is 0"),
                _ if self.send_window > max => Err(WINDOW_OVERFLOW),
                _ => Ok(()),
            };
        }
        let Some(stream) = self.streams.get_mut(&id) else {
            self.check_not_idle(id)?;
            if increment == 0 {
                self.put_reset(id, ErrorCode::Protocol);
            }
            return Ok(());
        };
        stream.send_window += increment;
        if increment == 0 {
            self.stream_error(id, ErrorCode::Protocol, events);
        } else if stream.send_window > max {
            self.stream_error(id, ErrorCode::FlowControl, events);
        } else if !stream.is_ready && stream.can_send() {
            stream.is_ready = true;
            self.ready.push_back(id);
        }
        Ok(())
    }

    /// Fails if the client has never opened this stream.
    fn check_not_idle(&self, id: StreamId) -> Result<(), ConnectionError> {
        if id <= self.highest_stream {
            Ok(())
        } else {
            fail(ErrorCode::Protocol, "a frame for a stream that does not exist")
        }
    }

    fn on_rst_stream(&mut self, id: StreamId, payload: &[u8], events: &mut Vec<Event>) -> Result<(), ConnectionError> {
        if payload.len() != 4 {
            return fail(ErrorCode::FrameSize, "RST_STREAM length is not 4");
        }
        self.check_not_idle(id)?;
        match self.streams.remove(&id) {
            Some(_) => {
                self.closed.add(id, CloseReason::Finished);
                events.push(Event::Reset(id));
            }
            None => self.closed.finish(id),
        }
        Ok(())
    }

    fn on_priority(&mut self, id: StreamId, payload: &[u8], events: &mut Vec<Event>) -> Result<(), ConnectionError> {
        let Ok(priority) = <[u8; 5]>::try_from(payload) else {
            return fail(ErrorCode::FrameSize, "PRIORITY length is not 5");
        };
        if dependency(&priority) == id {
            if self.streams.contains_key(&id) {
                self.stream_error(id, ErrorCode::Protocol, events);
            } else {
                self.put_reset(id, ErrorCode::Protocol);
            }
        }
        Ok(())
    }

    fn on_ping(&mut self, head: FrameHeader, payload: &[u8], events: &mut Vec<Event>) -> Result<(), ConnectionError> {
        if payload.len() != SHUTDOWN_PING.len() {
            return fail(ErrorCode::FrameSize, "PING length is not 8");
        }
        if !head.has(ACK) {
            put_frame_header(self.out.tail(), payload.len(), PING, ACK, 0);
            self.out.tail().put_slice(payload);
        } else if payload == SHUTDOWN_PING {
            self.go_away(ErrorCode::NoError);
        } else {
            events.push(Event::Pong);
        }
        Ok(())
    }

    /// Resets a stream because of a client error, and emits `Event::Reset`.
    fn stream_error(&mut self, id: StreamId, code: ErrorCode, events: &mut Vec<Event>) {
        self.reset(id, code);
        events.push(Event::Reset(id));
    }

    /// Reports that `bytes` bytes of a request body have been consumed, so that the client gets that much flow control
    /// window back.
    pub fn release(&mut self, id: StreamId, bytes: usize) {
        let bytes = u32::try_from(bytes).expect("no more than the window");
        self.pending_window_update += bytes;
        if self.pending_window_update >= self.limits.connection_window / 2 {
            let increment = std::mem::take(&mut self.pending_window_update);
            put_u32_frame(self.out.tail(), WINDOW_UPDATE, 0, increment);
            self.receive_window += i64::from(increment);
        }
        let stream = self.streams.get_mut(&id);
        let Some(stream) = stream.filter(|stream| !stream.is_remote_closed) else {
            return;
        };
        stream.pending_window_update += bytes;
        if stream.pending_window_update >= self.limits.stream_window / 2 {
            let increment = std::mem::take(&mut stream.pending_window_update);
            put_u32_frame(self.out.tail(), WINDOW_UPDATE, id, increment);
            stream.receive_window += i64::from(increment);
        }
    }

    /// Whether a response to this request can still be sent.
    #[must_use]
    pub fn is_open(&self, id: StreamId) -> bool {
        self.streams.contains_key(&id)
    }

    /// Sends the status and headers of a response. `end_stream` means that the response has no body. Like all other
    /// output, the headers are dropped if the stream is closed.
    pub fn send_headers<'f>(
        &mut self,
        id: StreamId,
        status: u16,
        fields: impl IntoIterator<Item = (&'f [u8], &'f [u8])>,
        end_stream: bool,
    ) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        debug_assert!(!stream.has_head, "a response has one head");
        stream.has_head = true;
        let digits = [status / 100, status / 10 % 10, status % 10].map(|digit| b'0' + digit as u8);
        let status = std::iter::once((&b":status"[..], &digits[..]));
        #[expect(clippy::map_identity, reason = "it shortens the lifetime")]
        let fields = fields.into_iter().map(|(name, value)| (name, value));
        self.put_fields(id, status.chain(fields), end_stream);
        if end_stream {
            self.finish(id);
        }
    }

    /// Sends the complete response to a successful gRPC call. The response message, including its five-byte prefix, is
    /// `first` followed by `rest`.
    pub fn send_unary_response(&mut self, id: StreamId, first: Bytes, rest: Option<&Bytes>) {
        let rest = rest.map_or(&[][..], std::slice::from_ref);
        let rest_size = rest.iter().map(Bytes::len).sum::<usize>();
        let size = first.len() + rest_size;
        let is_small = first.len() < ZERO_COPY_BYTES_MIN && rest_size < ZERO_COPY_BYTES_MIN;
        if !is_small || !self.take_window(id, size) {
            self.send_headers(id, 200, GRPC_RESPONSE_HEADERS.into_iter().skip(1), false);
            match rest {
                // This data may push the output above its limit. The connection's owner then stops reading requests.
                [] if self.take_window(id, size) => self.out.put_data(id, first, false),
                [] => self.send_data(id, first, false),
                _ => _ = self.send_data_parts(id, &first, rest),
            }
            self.send_trailers(id, GRPC_OK_TRAILERS);
            return;
        }

        debug_assert!(!self.streams[&id].has_head, "a response has one head");
        self.response_headers.update(&GRPC_RESPONSE_HEADERS, &mut self.encoder);
        let head = &self.response_headers.bytes;
        let out = self.out.tail_for(2 * FRAME_HEADER_BYTES + head.len() + size);
        put_frame_header(out, head.len(), HEADERS, END_HEADERS, id);
        out.put_slice(head);
        put_frame_header(out, size, DATA, 0, id);
        out.put_slice(&first);
        rest.iter().for_each(|part| out.put_slice(part));
        self.ok_trailers.update(&GRPC_OK_TRAILERS, &mut self.encoder);
        let success = &self.ok_trailers.bytes;
        let out = self.out.tail_for(FRAME_HEADER_BYTES + success.len());
        put_frame_header(out, success.len(), HEADERS, END_HEADERS | END_STREAM, id);
        out.put_slice(success);
        self.finish(id);
    }

    /// Sends a chunk of a response body.
    pub fn send_data(&mut self, id: StreamId, bytes: Bytes, end_stream: bool) {
        if !self.is_open(id) {
            return;
        }
        debug_assert!(self.streams[&id].has_head, "data follows the head");

        if self.is_output_full() || !self.take_window(id, bytes.len()) {
            self.queue(id, QueuedItem::Data { bytes, end_stream });
            return;
        }
        self.out.put_data(id, bytes, end_stream);
        if end_stream {
            self.finish(id);
        }
    }

    /// Sends `first` and then `rest` as a non-final chunk of a response body. Returns [`Connection::queued_bytes`].
    pub fn send_data_parts(&mut self, id: StreamId, first: &[u8], rest: &[Bytes]) -> usize {
        let mut sizes = rest.iter().map(Bytes::len);
        let size = first.len() + sizes.clone().sum::<usize>();
        let are_small = sizes.all(|size| size < ZERO_COPY_BYTES_MIN);
        if are_small && !self.is_output_full() && self.take_window(id, size) {
            debug_assert!(self.streams[&id].has_head, "data follows the head");
            self.out.put_data_parts(id, size, first, rest);
            return 0;
        }
        self.send_data(id, Bytes::copy_from_slice(first), false);
        for part in rest {
            // Copy small parts, so that queued data does not keep larger buffers alive.
            let part = if part.len() < ZERO_COPY_BYTES_MIN {
                Bytes::copy_from_slice(part)
            } else {
                part.clone()
            };
            self.send_data(id, part, false);
        }
        self.queued_bytes(id)
    }

    fn is_output_full(&self) -> bool {
        self.out.remaining() >= OUTPUT_BYTES_MAX
    }

    /// Whether this many bytes of a response can be output immediately: they fit into one frame and both windows, and
    /// no other stream is waiting to send.
    #[must_use]
    pub fn has_window(&self, id: StreamId, size: usize) -> bool {
        let stream = self.streams.get(&id);
        self.ready.is_empty() && stream.is_some_and(|stream| stream.fits(size, self.send_window))
    }

    /// Takes `size` bytes from the send windows of the stream and of the connection, if [`Connection::has_window`] is
    /// true. Returns whether the bytes were taken.
    fn take_window(&mut self, id: StreamId, size: usize) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else {
            return false;
        };
        if !self.ready.is_empty() || !stream.fits(size, self.send_window) {
            return false;
        }
        stream.send_window -= size as i64;
        self.send_window -= size as i64;
        true
    }

    /// Bytes of a response that are queued, waiting for the stream's round-robin turn or for send window.
    #[must_use]
    pub fn queued_bytes(&self, id: StreamId) -> usize {
        self.streams.get(&id).map_or(0, |stream| stream.queued_bytes)
    }

    /// Ends a gRPC call at once by sending the given header fields, which carry its status. If part of the response is
    /// still queued, the status is not sent and the stream is reset.
    pub fn abort<'f>(&mut self, id: StreamId, status: impl IntoIterator<Item = (&'f [u8], &'f [u8])>) {
        match self.streams.get(&id) {
            None => {}
            Some(stream) if !stream.has_head => self.send_headers(id, 200, status, true),
            Some(stream) if stream.queue.is_empty() => self.send_trailers(id, status),
            Some(_) => self.reset(id, ErrorCode::Cancel),
        }
    }

    /// Ends a response by sending the given fields as trailers.
    pub fn send_trailers<'f>(&mut self, id: StreamId, fields: impl IntoIterator<Item = (&'f [u8], &'f [u8])>) {
        let Some(stream) = self.streams.get(&id) else {
            return;
        };
        debug_assert!(stream.has_head, "trailers follow the head");

        if stream.queue.is_empty() {
            self.put_fields(id, fields, true);
            self.finish(id);
            return;
        }
        let field = |(name, value): (&[u8], &[u8])| HeaderField {
            name: Bytes::copy_from_slice(name),
            value: Bytes::copy_from_slice(value),
        };
        let fields = fields.into_iter().map(field).collect();
        self.queue(id, QueuedItem::Trailers(fields));
    }

    /// Ends a stream before its response is complete.
    pub fn reset(&mut self, id: StreamId, code: ErrorCode) {
        if self.streams.remove(&id).is_some() {
            self.send_reset(id, code);
        }
    }

    fn queue(&mut self, id: StreamId, chunk: QueuedItem) {
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        debug_assert!(
            !stream.queue.back().is_some_and(QueuedItem::ends_stream),
            "nothing follows the end of a response"
        );

        stream.queued_bytes += chunk.data_bytes();
        stream.queue.push_back(chunk);
        if !stream.is_ready && stream.can_send() {
            stream.is_ready = true;
            self.ready.push_back(id);
        }
    }

    fn put_fields<'f>(
        &mut self,
        id: StreamId,
        fields: impl IntoIterator<Item = (&'f [u8], &'f [u8])>,
        end_stream: bool,
    ) {
        let out = self.out.tail();
        let start = out.len();
        let flags = if end_stream { END_STREAM } else { 0 };
        put_frame_header(out, 0, HEADERS, flags | END_HEADERS, id);
        for (name, value) in fields {
            self.encoder.encode(name, value, out);
        }
        let length = out.len() - start - FRAME_HEADER_BYTES;
        if length <= PAYLOAD_BYTES_MAX {
            let [_, _, length @ ..] = u32::to_be_bytes(length as u32);
            out[start + 1..start + 3].copy_from_slice(&length);
            return;
        }
        let block = out.split_off(start + FRAME_HEADER_BYTES);
        out.truncate(start);
        let mut kind = (HEADERS, flags);
        let mut chunks = block.chunks(PAYLOAD_BYTES_MAX).peekable();
        while let Some(chunk) = chunks.next() {
            let last = if chunks.peek().is_none() { END_HEADERS } else { 0 };
            put_frame_header(out, chunk.len(), kind.0, kind.1 | last, id);
            out.put_slice(chunk);
            kind = (CONTINUATION, 0);
        }
    }

    /// Closes a stream whose response is complete.
    fn finish(&mut self, id: StreamId) {
        let Some(stream) = self.streams.remove(&id) else {
            return;
        };
        debug_assert_eq!(stream.queued_bytes, 0, "a complete response has no unsent data");

        if stream.is_remote_closed {
            self.closed.add(id, CloseReason::Finished);
        } else {
            // The response is complete, so tell the client to stop sending the rest of the request.
            self.send_reset(id, ErrorCode::NoError);
        }
    }

    /// Moves queued response data to the output until the output holds `output_max` bytes. Streams are served
    /// round-robin. In each turn a stream may send as many bytes as fit into one frame, however small its messages are.
    pub fn fill(&mut self, output_max: usize) {
        let (mut without_window, mut in_turn) = (0, 0);
        while self.out.remaining() < output_max && without_window < self.ready.len() {
            let Some(id) = self.ready.pop_front() else {
                return;
            };
            let mut sent = std::mem::take(&mut in_turn);
            let Some(stream) = self.streams.get_mut(&id) else {
                continue;
            };
            debug_assert!(stream.is_ready, "a stream is in the ready queue once");
            stream.is_ready = false;
            match stream.queue.front_mut() {
                None => continue,
                Some(QueuedItem::Trailers(fields)) => {
                    let fields = std::mem::take(fields);
                    let pairs = fields.iter().map(|field| (&field.name[..], &field.value[..]));
                    self.put_fields(id, pairs, true);
                    self.finish(id);
                    continue;
                }
                Some(QueuedItem::Data { bytes, end_stream }) => {
                    let window = stream.send_window.min(self.send_window).max(0);
                    let size = bytes.len().min(PAYLOAD_BYTES_MAX).min(window as usize);
                    if size == 0 && !bytes.is_empty() {
                        // The connection's send window is used up, so the stream goes back into the ready queue.
                        stream.is_ready = true;
                        self.ready.push_back(id);
                        without_window += 1;
                        continue;
                    }
                    let chunk = bytes.split_to(size);
                    let is_whole = bytes.is_empty();
                    let is_last = is_whole && *end_stream;
                    stream.send_window -= size as i64;
                    self.send_window -= size as i64;
                    stream.queued_bytes -= size;
                    sent += size;
                    self.out.put_data(id, chunk, is_last);
                    if is_whole {
                        stream.queue.pop_front();
                    }
                    if is_last {
                        self.finish(id);
                        continue;
                    }
                }
            }
            without_window = 0;
            if stream.can_send() {
                stream.is_ready = true;
                if sent < PAYLOAD_BYTES_MAX {
                    in_turn = sent;
                    self.ready.push_front(id);
                } else {
                    self.ready.push_back(id);
                }
            }
        }

        self.debug_assert_invariants();
    }

    /// The bytes to write to the socket. The caller must advance the buffer by the number of bytes written.
    pub fn output(&mut self) -> &mut OutputBuffer {
        &mut self.out
    }

    /// Sends a keepalive ping; the acknowledgement arrives as [`Event::Pong`].
    pub fn ping(&mut self) {
        put_frame_header(self.out.tail(), SHUTDOWN_PING.len(), PING, 0, 0);
        self.out.tail().put_slice(b"are you?");
    }

    /// Starts a graceful shutdown. Requests that the client sends before it receives the GOAWAY are still served.
    pub fn begin_shutdown(&mut self) {
        if self.last_served.is_none() {
            self.put_goaway(MAX_31_BITS, ErrorCode::NoError);
            put_frame_header(self.out.tail(), SHUTDOWN_PING.len(), PING, 0, 0);
            self.out.tail().put_slice(&SHUTDOWN_PING);
        }
    }

    /// Sends the final GOAWAY; no further requests are accepted.
    pub fn go_away(&mut self, code: ErrorCode) {
        self.last_served = Some(self.highest_stream);
        self.put_goaway(self.highest_stream, code);
    }

    fn put_goaway(&mut self, last: StreamId, code: ErrorCode) {
        put_frame_header(self.out.tail(), 8, GOAWAY, 0, 0);
        self.out.tail().put_u32(last);
        self.out.tail().put_u32(code as u32);
    }

    /// Whether either side has sent GOAWAY and all streams are closed.
    #[must_use]
    pub fn is_done(&self) -> bool {
        (self.last_served.is_some() || self.has_client_goaway) && self.streams.is_empty()
    }
}

/// Returns the payload of a padded frame without its padding.
fn unpadded(payload: &[u8]) -> Result<&[u8], ConnectionError> {
    let content = payload.split_first().and_then(|(padding, rest)| {
        let length = rest.len().checked_sub(usize::from(*padding))?;
        Some(&rest[..length])
    });
    match content {
        Some(content) => Ok(content),
        None => fail(ErrorCode::Protocol, "more padding than payload"),
    }
}

/// The stream dependency in a priority field.
fn dependency(priority: &[u8; 5]) -> StreamId {
    let [a, b, c, d, _] = *priority;
    u32::from_be_bytes([a, b, c, d]) & MAX_31_BITS
}
