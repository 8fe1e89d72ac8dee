//! One client's connection: parses frames, enforces the protocol, and encodes responses as frames.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use foldhash::fast::RandomState;

use crate::frame::{
    ACK, CONTINUATION, Code, DATA, END_HEADERS, END_STREAM, FrameHead, GOAWAY, HAS_PRIORITY,
    HEAD_BYTES, HEADERS, MAX_31_BITS, PADDED, PAYLOAD_BYTES_MAX, PING, PRIORITY, PUSH_PROMISE,
    RST_STREAM, SETTINGS, StreamId, WINDOW_UPDATE, put_head, put_number,
};
use crate::head::{Building, Head, NoHead};
use crate::hpack::{Decoder, Encoder, Field};
use crate::output::{Output, SHARED_FROM_BYTES};
use crate::ring::{Ended, Ring};
use crate::stream::{Piece, Stream};

/// The initial flow control window of a connection or stream.
const WINDOW_BYTES: u32 = 65_535;
/// Maximum output buffered for the socket, about one write's worth. Further data waits in the queue of its stream.
pub const OUTPUT_BYTES_MAX: usize = 512 << 10;
/// A header block of up to this many times the limit is decoded and only its stream is rejected; a larger one is a
/// connection error.
const HEAD_EXCESS_MAX: usize = 16;
/// Maximum number of frames per header block.
const HEAD_FRAMES_MAX: u32 = 128;
/// The ping after the first GOAWAY of a graceful shutdown: once it is acknowledged, all requests in flight have
/// arrived.
const LAST_PING: [u8; 8] = *b"the end.";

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
        /// The request head. Consecutive identical requests share it.
        head: Arc<Head>,
        /// Whether there is no body.
        ends: bool,
    },
    /// The client sent a chunk of a body. Call [`Connection::release`] once it is consumed.
    Data {
        /// The stream of the request.
        stream: StreamId,
        bytes: Bytes,
        /// Whether this is the last chunk.
        ends: bool,
    },
    /// The stream was reset before its response: the client canceled it or caused a stream error.
    Gone(StreamId),
    /// The client acknowledged a ping.
    Pong,
}

/// A connection error. [`Connection::output`] contains the GOAWAY frame for the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Failure {
    /// The HTTP/2 error code.
    pub code: Code,
    /// A description of the violation.
    pub what: &'static str,
}

/// A header block, which may span several frames.
struct Block {
    stream: StreamId,
    ends: bool,
    depends_on_itself: bool,
    bytes: Vec<u8>,
    frames: u32,
}

/// The last header block that consisted only of indexed fields, with its decoded head. Clients repeat such blocks.
struct LastHead {
    bytes: Bytes,
    /// The state of the decoder's table.
    table: u64,
    head: Arc<Head>,
    length: Option<u64>,
}

/// The headers of a gRPC response, and the trailers of a successful call.
const ANSWER_HEAD: [(&[u8], &[u8]); 2] =
    [(b":status", b"200"), (b"content-type", b"application/grpc")];
const ANSWER_SUCCESS: [(&[u8], &[u8]); 1] = [(b"grpc-status", b"0")];

/// An encoded block of indexed fields. It is reused for every response until the dynamic table changes.
#[derive(Default)]
struct Repeated {
    bytes: BytesMut,
    table: Option<u64>,
}

impl Repeated {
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
    last_head: Option<LastHead>,
    encoder: Encoder,
    answer_head: Repeated,
    answer_success: Repeated,
    out: Output,
    streams: HashMap<StreamId, Stream, RandomState>,
    /// The highest stream that the client has opened.
    newest: StreamId,
    ended: Ring,
    block: Option<Block>,
    has_settings: bool,
    /// The connection's receive window.
    receive_window: i64,
    /// Consumed bytes that have not been returned to the client in a `WINDOW_UPDATE` yet.
    owed: u32,
    /// The connection's send window.
    send_window: i64,
    /// The send window of a new stream.
    send_window_first: i64,
    /// Streams that have something to send and a window for it.
    ready: VecDeque<StreamId>,
    /// The last stream ID in the GOAWAY that this side sent; later streams are ignored.
    last_served: Option<StreamId>,
    /// The client has sent GOAWAY.
    is_client_leaving: bool,
}

fn fail<T>(code: Code, what: &'static str) -> Result<T, Failure> {
    Err(Failure { code, what })
}

impl Connection {
    /// Creates a connection whose 24-byte client preface has already been read.
    #[must_use]
    pub fn new(limits: Limits) -> Connection {
        let mut connection = Connection {
            limits,
            decoder: Decoder::default(),
            last_head: None,
            encoder: Encoder::default(),
            answer_head: Repeated::default(),
            answer_success: Repeated::default(),
            out: Output::default(),
            streams: HashMap::default(),
            newest: 0,
            ended: Ring::default(),
            block: None,
            has_settings: false,
            receive_window: i64::from(limits.connection_window.max(WINDOW_BYTES)),
            owed: 0,
            send_window: i64::from(WINDOW_BYTES),
            send_window_first: i64::from(WINDOW_BYTES),
            ready: VecDeque::new(),
            last_served: None,
            is_client_leaving: false,
        };
        let settings = [
            (MAX_CONCURRENT_STREAMS, limits.streams),
            (INITIAL_WINDOW_SIZE, limits.stream_window),
            (MAX_HEADER_LIST_SIZE, limits.head_bytes),
        ];
        put_head(connection.out.end(), 6 * settings.len(), SETTINGS, 0, 0);
        for (name, value) in settings {
            connection.out.end().put_u16(name);
            connection.out.end().put_u32(value);
        }
        let more = limits.connection_window.saturating_sub(WINDOW_BYTES);
        if more > 0 {
            put_number(connection.out.end(), WINDOW_UPDATE, 0, more);
        }
        connection
    }

    /// Processes all complete frames in `input`.
    ///
    /// # Errors
    /// On a connection error. The caller must write the output and close the connection.
    pub fn receive(
        &mut self,
        input: &mut BytesMut,
        events: &mut Vec<Event>,
    ) -> Result<(), Failure> {
        let received = self.take_frames(input, events);
        if let Err(failure) = received {
            self.go_away(failure.code);
        }
        received
    }

    fn take_frames(
        &mut self,
        input: &mut BytesMut,
        events: &mut Vec<Event>,
    ) -> Result<(), Failure> {
        while let Some(head) = FrameHead::read(input) {
            if head.length > PAYLOAD_BYTES_MAX {
                return fail(Code::FrameSize, "a frame is larger than allowed");
            }
            if input.len() < HEAD_BYTES + head.length {
                break;
            }
            if !self.has_settings && head.kind != SETTINGS {
                return fail(Code::Protocol, "the first frame has no settings");
            }
            let continues =
                |block: &Block| head.kind == CONTINUATION && head.stream == block.stream;
            if !self.block.as_ref().is_none_or(continues) {
                return fail(Code::Protocol, "another frame interrupts a head");
            }
            input.advance(HEAD_BYTES);
            if head.kind == DATA {
                let payload = input.split_to(head.length).freeze();
                self.data_frame(head, payload, events)?;
            } else {
                self.frame(head, &input[..head.length], events)?;
                input.advance(head.length);
            }
        }
        Ok(())
    }

    fn frame(
        &mut self,
        head: FrameHead,
        payload: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), Failure> {
        let of_connection = matches!(head.kind, SETTINGS | PING | GOAWAY);
        let of_stream = matches!(head.kind, HEADERS | PRIORITY | RST_STREAM | CONTINUATION);
        if of_connection && head.stream != 0 || of_stream && head.stream == 0 {
            return fail(Code::Protocol, "a frame is for the wrong stream");
        }
        match head.kind {
            HEADERS => self.headers_frame(head, payload, events),
            CONTINUATION => self.continuation_frame(head, payload, events),
            SETTINGS => self.settings_frame(head, payload),
            WINDOW_UPDATE => self.window_frame(head.stream, payload, events),
            RST_STREAM => self.reset_frame(head.stream, payload, events),
            PING => self.ping_frame(head, payload, events),
            GOAWAY => {
                self.is_client_leaving = true;
                Ok(())
            }
            PRIORITY => self.priority_frame(head.stream, payload, events),
            PUSH_PROMISE => fail(Code::Protocol, "a client cannot push"),
            // Frames of unknown types are ignored.
            _ => Ok(()),
        }
    }

    fn data_frame(
        &mut self,
        head: FrameHead,
        mut payload: Bytes,
        events: &mut Vec<Event>,
    ) -> Result<(), Failure> {
        let size = payload.len();
        self.receive_window -= size as i64;
        if self.receive_window < 0 {
            return fail(Code::FlowControl, "more data than the window allows");
        }
        if head.has(PADDED) {
            let content = unpadded(&payload)?.len();
            payload = payload.slice(1..=content);
        }
        let (id, ends) = (head.stream, head.has(END_STREAM));
        let Some(stream) = self.streams.get_mut(&id) else {
            self.release(id, size);
            return self.late_data(id);
        };
        if stream.is_received {
            self.release(id, size);
            self.break_off(id, Code::StreamClosed, events);
            return Ok(());
        }
        stream.receive_window -= size as i64;
        let is_within = stream.receive_window >= 0;
        if !is_within || !stream.receive(payload.len(), ends) {
            let code = if is_within {
                Code::Protocol
            } else {
                Code::FlowControl
            };
            self.release(id, size);
            self.break_off(id, code, events);
            return Ok(());
        }
        self.release(id, size - payload.len());
        events.push(Event::Data {
            stream: id,
            bytes: payload,
            ends,
        });
        Ok(())
    }

    /// Data for a stream that has ended.
    fn late_data(&mut self, id: StreamId) -> Result<(), Failure> {
        if id > self.newest || id.is_multiple_of(2) {
            return fail(Code::Protocol, "data for a stream that does not exist");
        }
        if self.ended.find(id) != Some(Ended::ResetHere) {
            put_number(self.out.end(), RST_STREAM, id, Code::StreamClosed as u32);
        }
        Ok(())
    }

    fn headers_frame(
        &mut self,
        head: FrameHead,
        payload: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), Failure> {
        let mut content = match head.has(PADDED) {
            true => unpadded(payload)?,
            false => payload,
        };
        let mut depends_on_itself = false;
        if head.has(HAS_PRIORITY) {
            let Some((priority, rest)) = content.split_first_chunk::<5>() else {
                return fail(Code::FrameSize, "a head without its priority");
            };
            depends_on_itself = dependency(priority) == head.stream;
            content = rest;
        }
        let mut block = Block {
            stream: head.stream,
            ends: head.has(END_STREAM),
            depends_on_itself,
            bytes: Vec::new(),
            frames: 1,
        };
        if head.has(END_HEADERS) {
            return self.head_received(&block, content, events);
        }
        block.bytes = content.to_vec();
        self.block = Some(block);
        Ok(())
    }

    fn continuation_frame(
        &mut self,
        head: FrameHead,
        payload: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), Failure> {
        let Some(mut block) = self.block.take() else {
            return fail(Code::Protocol, "nothing is continued");
        };
        block.bytes.extend_from_slice(payload);
        block.frames += 1;
        let bytes_max = HEAD_EXCESS_MAX * self.limits.head_bytes as usize;
        if block.frames > HEAD_FRAMES_MAX || block.bytes.len() > bytes_max {
            return fail(Code::Calm, "a head is too large");
        }
        if head.has(END_HEADERS) {
            let bytes = std::mem::take(&mut block.bytes);
            return self.head_received(&block, &bytes, events);
        }
        self.block = Some(block);
        Ok(())
    }

    fn head_received(
        &mut self,
        block: &Block,
        bytes: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), Failure> {
        let id = block.stream;
        let is_next = !id.is_multiple_of(2) && id > self.newest && self.last_served.is_none();
        if let Some(last) = &self.last_head
            && is_next
            && last.bytes == bytes
            && last.table == self.decoder.table_state()
        {
            self.newest = id;
            let head = (last.head.clone(), last.length);
            self.open(block, Ok(head), events);
            return Ok(());
        }
        let mut building = Building::new(self.limits.head_bytes as usize);
        if self
            .decoder
            .decode(bytes, |field| building.add(field))
            .is_err()
        {
            return fail(Code::Compression, "a head cannot be read");
        }
        if let Some(stream) = self.streams.get_mut(&id) {
            if stream.is_received {
                self.break_off(id, Code::StreamClosed, events);
            } else if !block.ends || !building.are_trailers() || !stream.receive(0, true) {
                self.break_off(id, Code::Protocol, events);
            } else {
                events.push(Event::Data {
                    stream: id,
                    bytes: Bytes::new(),
                    ends: true,
                });
            }
            return Ok(());
        }
        if id.is_multiple_of(2) {
            return fail(Code::Protocol, "a client's streams have odd numbers");
        }
        if id <= self.newest {
            return match self.ended.find(id) {
                Some(Ended::ResetHere) => {
                    if !block.ends || !building.are_trailers() {
                        put_number(self.out.end(), RST_STREAM, id, Code::Protocol as u32);
                    }
                    Ok(())
                }
                Some(Ended::Finished) => {
                    fail(Code::StreamClosed, "a head for a stream that has ended")
                }
                None => fail(Code::Protocol, "a new stream has a lower number"),
            };
        }
        self.newest = id;
        if self.last_served.is_some_and(|last| id > last) {
            self.ended.add(id, Ended::ResetHere);
            return Ok(());
        }
        let head = building
            .finish()
            .map(|(head, length)| (Arc::new(head), length));
        if let Ok((head, length)) = &head
            && Decoder::only_refers(bytes)
        {
            self.last_head = Some(LastHead {
                bytes: Bytes::copy_from_slice(bytes),
                table: self.decoder.table_state(),
                head: head.clone(),
                length: *length,
            });
        }
        self.open(block, head, events);
        Ok(())
    }

    fn open(
        &mut self,
        block: &Block,
        head: Result<(Arc<Head>, Option<u64>), NoHead>,
        events: &mut Vec<Event>,
    ) {
        let id = block.stream;
        if self.streams.len() >= self.limits.streams as usize {
            self.refuse(id, Code::Refused);
            return;
        }
        let (head, length) = match head {
            Ok(head) if !block.depends_on_itself => head,
            Err(NoHead::TooLarge) => {
                let stream = Stream::new(self.limits.stream_window, self.send_window_first, None);
                self.streams.insert(id, stream);
                self.head(id, 431, std::iter::empty(), true);
                return;
            }
            _ => {
                self.refuse(id, Code::Protocol);
                return;
            }
        };
        let mut stream = Stream::new(self.limits.stream_window, self.send_window_first, length);
        if block.ends && !stream.receive(0, true) {
            self.refuse(id, Code::Protocol);
            return;
        }
        self.streams.insert(id, stream);
        events.push(Event::Request {
            stream: id,
            head,
            ends: block.ends,
        });
    }

    /// Sends `RST_STREAM` and records the stream as closed, without an event.
    fn refuse(&mut self, id: StreamId, code: Code) {
        put_number(self.out.end(), RST_STREAM, id, code as u32);
        self.ended.add(id, Ended::ResetHere);
    }

    fn settings_frame(&mut self, head: FrameHead, mut payload: &[u8]) -> Result<(), Failure> {
        if head.has(ACK) {
            return match payload.is_empty() && self.has_settings {
                true => Ok(()),
                false => fail(Code::FrameSize, "an acknowledgement has a content"),
            };
        }
        if !payload.len().is_multiple_of(6) {
            return fail(Code::FrameSize, "settings are cut off");
        }
        self.has_settings = true;
        while !payload.is_empty() {
            let (name, value) = (payload.get_u16(), payload.get_u32());
            match name {
                HEADER_TABLE_SIZE => self.encoder.limit(value),
                ENABLE_PUSH if value > 1 => {
                    return fail(Code::Protocol, "a setting is neither 0 nor 1");
                }
                INITIAL_WINDOW_SIZE => self.change_windows(value)?,
                // The value is only validated: frames of the minimum size are large enough.
                MAX_FRAME_SIZE if !(16_384..1 << 24).contains(&value) => {
                    return fail(Code::Protocol, "a size of frames is not allowed");
                }
                _ => {}
            }
        }
        put_head(self.out.end(), 0, SETTINGS, ACK, 0);
        Ok(())
    }

    fn change_windows(&mut self, first: u32) -> Result<(), Failure> {
        if first > MAX_31_BITS {
            return fail(Code::FlowControl, "a window is too large");
        }
        let change = i64::from(first) - self.send_window_first;
        self.send_window_first = i64::from(first);
        for (id, stream) in &mut self.streams {
            stream.send_window += change;
            if stream.send_window > i64::from(MAX_31_BITS) {
                return fail(Code::FlowControl, "a window is too large");
            }
            if !stream.is_ready && stream.can_send() {
                stream.is_ready = true;
                self.ready.push_back(*id);
            }
        }
        Ok(())
    }

    fn window_frame(
        &mut self,
        id: StreamId,
        payload: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), Failure> {
        let Ok(more) = <[u8; 4]>::try_from(payload) else {
            return fail(Code::FrameSize, "a window is cut off");
        };
        let more = i64::from(u32::from_be_bytes(more) & MAX_31_BITS);
        let max = i64::from(MAX_31_BITS);
        if id == 0 {
            self.send_window += more;
            return match more {
                0 => fail(Code::Protocol, "a window grows by nothing"),
                _ if self.send_window > max => fail(Code::FlowControl, "a window is too large"),
                _ => Ok(()),
            };
        }
        let Some(stream) = self.streams.get_mut(&id) else {
            self.known(id)?;
            if more == 0 {
                put_number(self.out.end(), RST_STREAM, id, Code::Protocol as u32);
            }
            return Ok(());
        };
        stream.send_window += more;
        if more == 0 {
            self.break_off(id, Code::Protocol, events);
        } else if stream.send_window > max {
            self.break_off(id, Code::FlowControl, events);
        } else if !stream.is_ready && stream.can_send() {
            stream.is_ready = true;
            self.ready.push_back(id);
        }
        Ok(())
    }

    /// Fails if the client has never opened this stream.
    fn known(&self, id: StreamId) -> Result<(), Failure> {
        match id <= self.newest {
            true => Ok(()),
            false => fail(Code::Protocol, "a frame for a stream that does not exist"),
        }
    }

    fn reset_frame(
        &mut self,
        id: StreamId,
        payload: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), Failure> {
        if payload.len() != 4 {
            return fail(Code::FrameSize, "the end of a stream is cut off");
        }
        self.known(id)?;
        match self.streams.remove(&id) {
            Some(_) => {
                self.ended.add(id, Ended::Finished);
                events.push(Event::Gone(id));
            }
            None => self.ended.finish(id),
        }
        Ok(())
    }

    fn priority_frame(
        &mut self,
        id: StreamId,
        payload: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), Failure> {
        let Ok(priority) = <[u8; 5]>::try_from(payload) else {
            return fail(Code::FrameSize, "a priority is cut off");
        };
        if dependency(&priority) == id {
            match self.streams.contains_key(&id) {
                true => self.break_off(id, Code::Protocol, events),
                false => put_number(self.out.end(), RST_STREAM, id, Code::Protocol as u32),
            }
        }
        Ok(())
    }

    fn ping_frame(
        &mut self,
        head: FrameHead,
        payload: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), Failure> {
        if payload.len() != LAST_PING.len() {
            return fail(Code::FrameSize, "a ping has the wrong size");
        }
        if !head.has(ACK) {
            put_head(self.out.end(), payload.len(), PING, ACK, 0);
            self.out.end().put_slice(payload);
        } else if payload == LAST_PING {
            self.go_away(Code::NoError);
        } else {
            events.push(Event::Pong);
        }
        Ok(())
    }

    /// Resets a stream because of a client error, and emits the event.
    fn break_off(&mut self, id: StreamId, code: Code, events: &mut Vec<Event>) {
        self.reset(id, code);
        events.push(Event::Gone(id));
    }

    /// Returns flow control window for this many consumed bytes of a request.
    pub fn release(&mut self, id: StreamId, bytes: usize) {
        let bytes = u32::try_from(bytes).expect("no more than the window");
        self.owed += bytes;
        if self.owed >= self.limits.connection_window / 2 {
            put_number(self.out.end(), WINDOW_UPDATE, 0, self.owed);
            self.receive_window += i64::from(self.owed);
            self.owed = 0;
        }
        let Some(stream) = self
            .streams
            .get_mut(&id)
            .filter(|stream| !stream.is_received)
        else {
            return;
        };
        stream.owed += bytes;
        if stream.owed >= self.limits.stream_window / 2 {
            put_number(self.out.end(), WINDOW_UPDATE, id, stream.owed);
            stream.receive_window += i64::from(stream.owed);
            stream.owed = 0;
        }
    }

    /// Whether a response to this request can still be sent.
    #[must_use]
    pub fn is_open(&self, id: StreamId) -> bool {
        self.streams.contains_key(&id)
    }

    /// Sends the status and headers of a response; `end_stream` means that it has no body. Like all other output, it is
    /// dropped if the stream is closed.
    pub fn head<'f>(
        &mut self,
        id: StreamId,
        status: u16,
        fields: impl IntoIterator<Item = (&'f [u8], &'f [u8])>,
        ends: bool,
    ) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        stream.has_head = true;
        let digits = [status / 100, status / 10 % 10, status % 10].map(|digit| b'0' + digit as u8);
        let status = std::iter::once((&b":status"[..], &digits[..]));
        #[expect(clippy::map_identity, reason = "it shortens the lifetime")]
        let fields = fields.into_iter().map(|(name, value)| (name, value));
        self.put_fields(id, status.chain(fields), ends);
        if ends {
            self.finish(id);
        }
    }

    /// Sends the complete response to a successful gRPC call. Its message, including the five-byte prefix, is `first`
    /// followed by `rest`.
    pub fn answer(&mut self, id: StreamId, first: Bytes, rest: Option<&Bytes>) {
        let rest = rest.map_or(&[][..], std::slice::from_ref);
        let rest_size = rest.iter().map(Bytes::len).sum::<usize>();
        let size = first.len() + rest_size;
        let is_small = first.len() < SHARED_FROM_BYTES && rest_size < SHARED_FROM_BYTES;
        if !is_small || !self.take_window(id, size) {
            self.head(id, 200, ANSWER_HEAD.into_iter().skip(1), false);
            match rest {
                // This may exceed the output limit: the owner then stops reading requests.
                [] if self.take_window(id, size) => self.out.data(id, first, false),
                [] => self.data(id, first, false),
                _ => _ = self.data_of(id, &first, rest),
            }
            self.trailers(id, ANSWER_SUCCESS);
            return;
        }
        self.answer_head.update(&ANSWER_HEAD, &mut self.encoder);
        let head = &self.answer_head.bytes;
        let out = self.out.end_for(2 * HEAD_BYTES + head.len() + size);
        put_head(out, head.len(), HEADERS, END_HEADERS, id);
        out.put_slice(head);
        put_head(out, size, DATA, 0, id);
        out.put_slice(&first);
        rest.iter().for_each(|part| out.put_slice(part));
        self.answer_success
            .update(&ANSWER_SUCCESS, &mut self.encoder);
        let success = &self.answer_success.bytes;
        let out = self.out.end_for(HEAD_BYTES + success.len());
        put_head(out, success.len(), HEADERS, END_HEADERS | END_STREAM, id);
        out.put_slice(success);
        self.finish(id);
    }

    /// Sends a chunk of a response body.
    pub fn data(&mut self, id: StreamId, bytes: Bytes, ends: bool) {
        if !self.is_open(id) {
            return;
        }
        if self.is_output_full() || !self.take_window(id, bytes.len()) {
            self.queue(id, Piece::Data { bytes, ends });
            return;
        }
        self.out.data(id, bytes, ends);
        if ends {
            self.finish(id);
        }
    }

    /// Sends `first` and then `rest` as a non-final chunk of a response body. Returns [`Connection::queued_bytes`].
    pub fn data_of(&mut self, id: StreamId, first: &[u8], rest: &[Bytes]) -> usize {
        let mut sizes = rest.iter().map(Bytes::len);
        let size = first.len() + sizes.clone().sum::<usize>();
        let are_small = sizes.all(|size| size < SHARED_FROM_BYTES);
        if are_small && !self.is_output_full() && self.take_window(id, size) {
            self.out.data_of(id, size, first, rest);
            return 0;
        }
        self.data(id, Bytes::copy_from_slice(first), false);
        for part in rest {
            // Copy small parts, so that queued data does not keep larger buffers alive.
            let part = match part.len() < SHARED_FROM_BYTES {
                true => Bytes::copy_from_slice(part),
                false => part.clone(),
            };
            self.data(id, part, false);
        }
        self.waiting(id)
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

    /// Consumes this many bytes of both send windows, if [`Connection::has_window`].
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

    /// Bytes of a response that are queued until their turn or until the client opens its window.
    #[must_use]
    pub fn waiting(&self, id: StreamId) -> usize {
        self.streams.get(&id).map_or(0, |stream| stream.waiting)
    }

    /// Ends a gRPC call at once, with the status in these fields. If a part of its response is still queued, the stream is
    /// reset instead.
    pub fn abort<'f>(
        &mut self,
        id: StreamId,
        status: impl IntoIterator<Item = (&'f [u8], &'f [u8])>,
    ) {
        match self.streams.get(&id) {
            None => {}
            Some(stream) if !stream.has_head => self.head(id, 200, status, true),
            Some(stream) if stream.queue.is_empty() => self.trailers(id, status),
            Some(_) => self.reset(id, Code::Cancel),
        }
    }

    /// Ends a response with these fields.
    pub fn trailers<'f>(
        &mut self,
        id: StreamId,
        fields: impl IntoIterator<Item = (&'f [u8], &'f [u8])>,
    ) {
        let Some(stream) = self.streams.get(&id) else {
            return;
        };
        if stream.queue.is_empty() {
            self.put_fields(id, fields, true);
            self.finish(id);
            return;
        }
        let field = |(name, value): (&[u8], &[u8])| Field {
            name: Bytes::copy_from_slice(name),
            value: Bytes::copy_from_slice(value),
        };
        self.queue(id, Piece::Trailers(fields.into_iter().map(field).collect()));
    }

    /// Ends a stream before its response is complete.
    pub fn reset(&mut self, id: StreamId, code: Code) {
        if self.streams.remove(&id).is_some() {
            self.refuse(id, code);
        }
    }

    fn queue(&mut self, id: StreamId, piece: Piece) {
        let stream = self.streams.get_mut(&id).expect("the caller has looked");
        if let Piece::Data { bytes, .. } = &piece {
            stream.waiting += bytes.len();
        }
        stream.queue.push_back(piece);
        if !stream.is_ready && stream.can_send() {
            stream.is_ready = true;
            self.ready.push_back(id);
        }
    }

    fn put_fields<'f>(
        &mut self,
        id: StreamId,
        fields: impl IntoIterator<Item = (&'f [u8], &'f [u8])>,
        ends: bool,
    ) {
        let out = self.out.end();
        let start = out.len();
        let flags = if ends { END_STREAM } else { 0 };
        put_head(out, 0, HEADERS, flags | END_HEADERS, id);
        for (name, value) in fields {
            self.encoder.encode(name, value, out);
        }
        let length = out.len() - start - HEAD_BYTES;
        if length <= PAYLOAD_BYTES_MAX {
            let [_, _, length @ ..] = u32::to_be_bytes(length as u32);
            out[start + 1..start + 3].copy_from_slice(&length);
            return;
        }
        let block = out.split_off(start + HEAD_BYTES);
        out.truncate(start);
        let mut kind = (HEADERS, flags);
        let mut pieces = block.chunks(PAYLOAD_BYTES_MAX).peekable();
        while let Some(piece) = pieces.next() {
            let last = if pieces.peek().is_none() {
                END_HEADERS
            } else {
                0
            };
            put_head(out, piece.len(), kind.0, kind.1 | last, id);
            out.put_slice(piece);
            kind = (CONTINUATION, 0);
        }
    }

    /// Closes a stream whose response is complete.
    fn finish(&mut self, id: StreamId) {
        let Some(stream) = self.streams.remove(&id) else {
            return;
        };
        match stream.is_received {
            true => self.ended.add(id, Ended::Finished),
            // The rest of the request is not needed.
            false => self.refuse(id, Code::NoError),
        }
    }

    /// Moves queued response data to the output until it has `output_max` bytes. Streams are served round-robin, one
    /// frame's worth of bytes each, however small their messages are.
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
            stream.is_ready = false;
            match stream.queue.front_mut() {
                None => continue,
                Some(Piece::Trailers(fields)) => {
                    let fields = std::mem::take(fields);
                    let pairs = fields
                        .iter()
                        .map(|field| (&field.name[..], &field.value[..]));
                    self.put_fields(id, pairs, true);
                    self.finish(id);
                    continue;
                }
                Some(Piece::Data { bytes, ends }) => {
                    let window = stream.send_window.min(self.send_window).max(0);
                    let size = bytes.len().min(PAYLOAD_BYTES_MAX).min(window as usize);
                    if size == 0 && !bytes.is_empty() {
                        // The window of the whole connection is used up.
                        stream.is_ready = true;
                        self.ready.push_back(id);
                        without_window += 1;
                        continue;
                    }
                    let piece = bytes.split_to(size);
                    let is_whole = bytes.is_empty();
                    let is_last = is_whole && *ends;
                    stream.send_window -= size as i64;
                    self.send_window -= size as i64;
                    stream.waiting -= size;
                    sent += size;
                    self.out.data(id, piece, is_last);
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
    }

    /// The bytes to send. The owner advances it by the number written.
    pub fn output(&mut self) -> &mut Output {
        &mut self.out
    }

    /// Sends a keepalive ping; the acknowledgement arrives as [`Event::Pong`].
    pub fn ping(&mut self) {
        put_head(self.out.end(), LAST_PING.len(), PING, 0, 0);
        self.out.end().put_slice(b"are you?");
    }

    /// Starts a graceful shutdown. Requests that the client sends before it receives the GOAWAY are still served.
    pub fn leave(&mut self) {
        if self.last_served.is_none() {
            self.put_goaway(MAX_31_BITS, Code::NoError);
            put_head(self.out.end(), LAST_PING.len(), PING, 0, 0);
            self.out.end().put_slice(&LAST_PING);
        }
    }

    /// Sends the final GOAWAY; no further requests are accepted.
    pub fn go_away(&mut self, code: Code) {
        self.last_served = Some(self.newest);
        self.put_goaway(self.newest, code);
    }

    fn put_goaway(&mut self, last: StreamId, code: Code) {
        put_head(self.out.end(), 8, GOAWAY, 0, 0);
        self.out.end().put_u32(last);
        self.out.end().put_u32(code as u32);
    }

    /// Whether either side has sent GOAWAY and all streams are closed.
    #[must_use]
    pub fn is_done(&self) -> bool {
        (self.last_served.is_some() || self.is_client_leaving) && self.streams.is_empty()
    }
}

/// The content of a padded frame.
fn unpadded(payload: &[u8]) -> Result<&[u8], Failure> {
    let content = payload.split_first().and_then(|(padding, rest)| {
        let length = rest.len().checked_sub(usize::from(*padding))?;
        Some(&rest[..length])
    });
    match content {
        Some(content) => Ok(content),
        None => fail(Code::Protocol, "more padding than payload"),
    }
}

/// The stream on which one with this priority depends.
fn dependency(priority: &[u8; 5]) -> StreamId {
    let [a, b, c, d, _] = *priority;
    u32::from_be_bytes([a, b, c, d]) & MAX_31_BITS
}
