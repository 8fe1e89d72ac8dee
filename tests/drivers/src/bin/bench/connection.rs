//! A minimal HTTP/2 client that uses less CPU than the server. It handles all frames of one read as a batch, and sends
//! the next calls in one write.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use foldhash::fast::RandomState;
use nix::poll::{PollFd, PollFlags, ppoll};
use rustls::ClientConfig;

use crate::tls;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEAD_BYTES: usize = 9;
/// The gRPC message prefix: compression flag and length.
const PREFIX_BYTES: usize = 5;
const PAYLOAD_BYTES_MAX: usize = 16_384;
/// The flow control window of a new connection (RFC 9113, section 6.9.2).
const INITIAL_WINDOW: u32 = 65_535;
const WINDOW_MAX: u32 = u32::MAX >> 1;
/// A WINDOW_UPDATE is sent after this many received bytes.
const WINDOW_STEP: u32 = 1 << 24;
/// Size of the read buffer.
const READ_BYTES: usize = 256 << 10;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// Makes one call after the other.
pub(crate) trait Caller: Send {
    /// The next call: path and message.
    fn next(&mut self) -> (&'static str, Vec<u8>);

    /// Handles the response to the last call. Returns whether it completes an operation.
    fn on_response(&mut self, response: &[u8]) -> bool;

    /// Whether the last call was a message on a stream that the next calls reuse.
    fn is_streaming(&self) -> bool {
        false
    }

    /// Whether the caller stops before the end of the run.
    fn is_done(&self) -> bool {
        false
    }
}

/// Where a server listens.
#[derive(Clone)]
pub(crate) enum ServerAddress {
    Plain(String),
    Encrypted(String, Arc<ClientConfig>),
}

trait Socket: Read + Write + Send {}

impl<S: Read + Write + Send> Socket for S {}

/// Runs all callers over one connection until `end`; returns the latency of each operation.
///
/// # Panics
/// If a call fails.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
pub(crate) fn run<C: Caller>(address: &ServerAddress, callers: &mut [C], end: Instant) -> Vec<Duration> {
    let mut connection = Connection::open(address);
    let mut latencies = Vec::new();
    let mut open: Calls<'_, C> = HashMap::default();
    let now = Instant::now();
    for caller in callers {
        let call = Call {
            caller,
            started: now,
            response: Vec::new(),
            stream: None,
        };
        connection.start_call(&mut open, call);
    }
    let mut ended = Vec::new();
    while !open.is_empty() {
        connection.exchange(&mut open, &mut ended);
        let now = Instant::now();
        for mut call in ended.drain(..) {
            assert_eq!(
                complete_message_len(&call.response),
                Some(call.response.len()),
                "a call failed"
            );
            if call.caller.on_response(&call.response[PREFIX_BYTES..]) {
                latencies.push(now - call.started);
                call.started = now;
                if now >= end || call.caller.is_done() {
                    continue;
                }
            }
            call.response.clear();
            connection.start_call(&mut open, call);
        }
    }
    latencies
}

/// Opens `streams` streams, spreads `messages` over them, and passes each response to `on_message` until it returns
/// false.
pub(crate) fn listen(
    address: &ServerAddress,
    path: &'static str,
    streams: usize,
    messages: impl IntoIterator<Item = Vec<u8>>,
    mut on_message: impl FnMut(Bytes) -> bool,
) {
    let mut connection = Connection::open(address);
    let streams: Vec<u32> = (0..streams).map(|_| connection.open_stream(path)).collect();
    for (message, stream) in messages.into_iter().zip(streams.iter().cycle()) {
        connection.put_message(*stream, &message, false);
    }
    let mut responses: HashMap<u32, BytesMut, RandomState> = HashMap::default();
    let mut keep_reading = true;
    while keep_reading {
        connection.receive(|frame| {
            let ends = matches!(frame.kind, RESET | GO_AWAY) || frame.flags & END_STREAM != 0;
            assert!(!ends, "the server ends a stream: {:?}", frame.payload);
            if frame.kind != DATA {
                return;
            }
            let responses = responses.entry(frame.stream).or_default();
            responses.extend_from_slice(frame.payload);
            while keep_reading && let Some(length) = complete_message_len(responses) {
                keep_reading = on_message(responses.split_to(length).freeze().slice(PREFIX_BYTES..));
            }
        });
    }
}

/// Spreads the callers over connections to these addresses, each with a thread of its own, and lets them call until
/// `end`. Returns how long each operation took.
///
/// # Panics
/// If a call fails.
pub(crate) fn run_all<C: Caller>(addresses: &[ServerAddress], mut callers: &mut [C], end: Instant) -> Vec<Duration> {
    std::thread::scope(|scope| {
        let running: Vec<_> = addresses
            .iter()
            .enumerate()
            .map(|(number, address)| {
                let share = callers.len() / (addresses.len() - number);
                let callers = callers.split_off_mut(..share).expect("a part of them");
                scope.spawn(move || run(address, callers, end))
            })
            .collect();
        running
            .into_iter()
            .map(|thread| thread.join())
            .flat_map(|latencies| latencies.expect("no call fails"))
            .collect()
    })
}

/// A connection for calls that do not wait for each other. Each call has a tag of type `T`.
pub(crate) struct OpenLoop<T> {
    connection: Connection,
    /// The tag and the response so far, by stream.
    open: HashMap<u32, (T, Vec<u8>), RandomState>,
}

impl<T> OpenLoop<T> {
    pub(crate) fn connect(address: &ServerAddress) -> OpenLoop<T> {
        OpenLoop {
            connection: Connection::open(address),
            open: HashMap::default(),
        }
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.open.len()
    }

    /// Whether flow control permits a request of this size.
    pub(crate) fn can_send(&self, bytes: usize) -> bool {
        self.connection.send_window >= (PREFIX_BYTES + bytes) as i64
    }

    /// Queues a call, which the next [`OpenLoop::exchange`] sends.
    pub(crate) fn start(&mut self, path: &'static str, message: &[u8], tag: T) {
        let stream = self.connection.open_stream(path);
        self.connection.put_message(stream, message, true);
        self.open.insert(stream, (tag, Vec::new()));
    }

    /// Sends the queued calls, and waits up to `timeout` for data. `on_end` gets the response of each call that has
    /// ended, or `None` if it has failed.
    pub(crate) fn exchange(&mut self, timeout: Duration, mut on_end: impl FnMut(T, Option<&[u8]>)) {
        self.connection.flush();
        let socket = PollFd::new(self.connection.tcp.as_fd(), PollFlags::POLLIN);
        if !ppoll(&mut [socket], Some(timeout.into()), None).is_ok_and(|ready| ready > 0) {
            return;
        }
        self.connection.receive(|frame| {
            assert_ne!(frame.kind, GO_AWAY, "the server ends the connection");
            if let (DATA, Some((_, response))) = (frame.kind, self.open.get_mut(&frame.stream)) {
                response.extend_from_slice(frame.payload);
            }
            let has_ended = frame.kind == RESET || frame.flags & END_STREAM != 0;
            if has_ended && let Some((tag, response)) = self.open.remove(&frame.stream) {
                let length = complete_message_len(&response);
                on_end(tag, length.map(|length| &response[PREFIX_BYTES..length]));
            }
        });
    }
}

/// The length of the first message including its prefix, if it is complete.
fn complete_message_len(bytes: &[u8]) -> Option<usize> {
    let [_, length @ ..] = bytes.first_chunk::<PREFIX_BYTES>()?;
    let length = PREFIX_BYTES + u32::from_be_bytes(*length) as usize;
    (bytes.len() >= length).then_some(length)
}

/// The calls in flight, by their streams.
type Calls<'c, C> = HashMap<u32, Call<'c, C>, RandomState>;

struct Call<'c, C> {
    caller: &'c mut C,
    started: Instant,
    response: Vec<u8>,
    /// The stream to reuse for the next call.
    stream: Option<u32>,
}

struct Connection {
    socket: Box<dyn Socket>,
    /// The socket below TLS, for polling.
    tcp: TcpStream,
    input: Vec<u8>,
    /// Bytes at the start of `input` that belong to an incomplete frame.
    buffered: usize,
    output: Vec<u8>,
    next_stream: u32,
    received: u32,
    /// The connection's flow control window. Only [`OpenLoop`] can exhaust it.
    send_window: i64,
}

impl Connection {
    fn open(address: &ServerAddress) -> Connection {
        let (ServerAddress::Plain(endpoint) | ServerAddress::Encrypted(endpoint, _)) = address;
        let socket = TcpStream::connect(endpoint).expect("a connection");
        socket.set_nodelay(true).expect("an option");
        let tcp = socket.try_clone().expect("a file descriptor");
        let socket: Box<dyn Socket> = match address {
            ServerAddress::Plain(_) => Box::new(socket),
            ServerAddress::Encrypted(_, config) => Box::new(tls::encrypt(socket, config)),
        };
        let mut output = PREFACE.to_vec();
        // INITIAL_WINDOW_SIZE
        let setting = [&[0, 4][..], &WINDOW_MAX.to_be_bytes()].concat();
        put_frame(&mut output, SETTINGS, 0, 0, &setting);
        let more = (WINDOW_MAX - INITIAL_WINDOW).to_be_bytes();
        put_frame(&mut output, WINDOW_UPDATE, 0, 0, &more);
        Connection {
            socket,
            tcp,
            input: vec![0; READ_BYTES],
            buffered: 0,
            output,
            next_stream: 1,
            received: 0,
            send_window: INITIAL_WINDOW.into(),
        }
    }

    fn start_call<'c, C: Caller>(&mut self, open: &mut Calls<'c, C>, mut call: Call<'c, C>) {
        let (path, message) = call.caller.next();
        let stream = match call.stream {
            Some(stream) => stream,
            None => self.open_stream(path),
        };
        let is_streaming = call.caller.is_streaming();
        self.put_message(stream, &message, !is_streaming);
        call.stream = is_streaming.then_some(stream);
        open.insert(stream, call);
    }

    fn open_stream(&mut self, path: &'static str) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        // HPACK: POST, http, the path as a literal, and three fields that the first request adds to the dynamic table.
        let length = u8::try_from(path.len()).expect("a short path");
        let mut block = Vec::with_capacity(128);
        block.extend([0x83, 0x86, 0x04, length]);
        block.extend_from_slice(path.as_bytes());
        if stream == 1 {
            put_field(&mut block, b":authority", b"localhost");
            put_field(&mut block, b"content-type", b"application/grpc");
            put_field(&mut block, b"te", b"trailers");
        } else {
            block.extend([0x80 | 64, 0x80 | 63, 0x80 | 62]);
        }
        put_frame(&mut self.output, HEADERS, END_HEADERS, stream, &block);
        stream
    }

    fn put_message(&mut self, stream: u32, message: &[u8], ends: bool) {
        let length = u32::try_from(message.len()).expect("a small message");
        let body = [&[0][..], &length.to_be_bytes(), message].concat();
        self.send_window -= body.len() as i64;
        let mut chunks = body.chunks(PAYLOAD_BYTES_MAX).peekable();
        while let Some(chunk) = chunks.next() {
            let is_last = ends && chunks.peek().is_none();
            let flags = if is_last { END_STREAM } else { 0 };
            put_frame(&mut self.output, DATA, flags, stream, chunk);
        }
    }

    /// Flushes the output, and receives until at least one call has ended.
    fn exchange<'c, C>(&mut self, open: &mut Calls<'c, C>, ended: &mut Vec<Call<'c, C>>) {
        while ended.is_empty() {
            self.receive(|frame| {
                let mut has_ended = frame.flags & END_STREAM != 0;
                match frame.kind {
                    DATA => {
                        if let Some(call) = open.get_mut(&frame.stream) {
                            call.response.extend_from_slice(frame.payload);
                            has_ended |= call.stream.is_some() && complete_message_len(&call.response).is_some();
                        }
                    }
                    HEADERS => {}
                    // etcd may reset a stream after it has responded.
                    RESET if !open.contains_key(&frame.stream) => return,
                    _ => panic!("the server ends a call: {:?}", frame.payload),
                }
                if has_ended {
                    ended.extend(open.remove(&frame.stream));
                }
            });
        }
    }

    fn flush(&mut self) {
        if !self.output.is_empty() {
            self.socket.write_all(&self.output).expect("the server reads");
            self.output.clear();
        }
    }

    /// Flushes the output, reads once, and passes each stream frame to `on_frame`.
    fn receive(&mut self, mut on_frame: impl FnMut(&Frame<'_>)) {
        self.flush();
        let read = self.socket.read(&mut self.input[self.buffered..]).expect("an answer");
        assert!(read > 0, "the server has closed the connection");
        let end = self.buffered + read;
        let mut taken = 0;
        while let Some(frame) = Frame::read(&self.input[taken..end]) {
            taken += HEAD_BYTES + frame.payload.len();
            match frame.kind {
                SETTINGS if frame.flags & ACK == 0 => {
                    put_frame(&mut self.output, SETTINGS, ACK, 0, &[]);
                }
                PING if frame.flags & ACK == 0 => {
                    put_frame(&mut self.output, PING, ACK, 0, frame.payload);
                }
                WINDOW_UPDATE if frame.stream == 0 => {
                    let increment = frame.payload.try_into().expect("four bytes");
                    self.send_window += i64::from(u32::from_be_bytes(increment));
                }
                DATA | HEADERS | RESET | GO_AWAY => on_frame(&frame),
                _ => {}
            }
            if frame.kind == DATA {
                self.received += frame.payload.len() as u32;
            }
        }
        self.input.copy_within(taken..end, 0);
        self.buffered = end - taken;
        if self.received >= WINDOW_STEP {
            let more = self.received.to_be_bytes();
            put_frame(&mut self.output, WINDOW_UPDATE, 0, 0, &more);
            self.received = 0;
        }
    }
}

struct Frame<'b> {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: &'b [u8],
}

impl Frame<'_> {
    /// Parses the frame at the start of `bytes`. Returns `None` if the frame is incomplete.
    fn read(bytes: &[u8]) -> Option<Frame<'_>> {
        let [a, b, c, kind, flags, stream @ ..] = *bytes.first_chunk::<HEAD_BYTES>()?;
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        Some(Frame {
            kind,
            flags,
            stream: u32::from_be_bytes(stream),
            payload: bytes.get(HEAD_BYTES..HEAD_BYTES + length)?,
        })
    }
}

fn put_frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    let length = u32::try_from(payload.len()).expect("short").to_be_bytes();
    out.extend_from_slice(&length[1..]);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// Writes a literal header field with incremental indexing.
fn put_field(block: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    block.push(0x40);
    for text in [name, value] {
        block.push(text.len() as u8);
        block.extend_from_slice(text);
    }
}
