//! A gRPC client on a plain socket, for tests that decide when it reads, or that look at the order of frames.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use prost::Message;

use crate::dynamic_client::framed;

/// The type of a frame with a part of a body.
pub const DATA: u8 = 0;
/// The type of a frame with headers or trailers.
pub const HEADERS: u8 = 1;
/// The type of a frame that resets a stream.
pub const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
/// If a read takes longer than this, the server is considered hung.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A frame of a response.
#[derive(Debug)]
pub struct Frame {
    /// [`DATA`], [`HEADERS`] or [`RESET`].
    pub kind: u8,
    /// The id of the frame's stream.
    pub stream: u32,
    /// Whether this frame ends the response.
    pub is_last: bool,
    /// The payload of the frame.
    pub payload: Vec<u8>,
}

/// One connection. It ignores the server's windows, so requests must be small. All methods panic if the connection
/// fails.
#[derive(Debug)]
pub struct RawGrpc {
    socket: BufReader<TcpStream>,
    /// Frames that are written together before the next read.
    output: Vec<u8>,
    next_stream: u32,
    /// The `:authority` header that calls on this connection send.
    pub authority: String,
}

impl RawGrpc {
    /// Connects to `host:port`. The server may send at most `window` bytes of each response.
    pub fn connect(endpoint: &str, window: u32) -> RawGrpc {
        let socket = TcpStream::connect(endpoint).expect("the server listens");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let mut client = RawGrpc {
            socket: BufReader::new(socket),
            output: b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            next_stream: 1,
            authority: endpoint.to_owned(),
        };
        let settings = [&INITIAL_WINDOW_SIZE[..], &window.to_be_bytes()].concat();
        client.put_frame(SETTINGS, 0, 0, &settings);
        client.put_frame(WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
        client
    }

    /// Begins a call of a method of `etcdserverpb`, such as `KV/Put`; returns its stream.
    pub fn open(&mut self, method: &str, metadata: &[(&str, &str)]) -> u32 {
        let path = format!("/etcdserverpb.{method}");
        let fields = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", &path),
            (":authority", &self.authority),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ];
        let mut block = Vec::new();
        for (name, value) in fields.iter().chain(metadata) {
            block.push(0);
            for text in [name, value] {
                block.push(i8::try_from(text.len()).expect("short").cast_unsigned());
                block.extend(text.bytes());
            }
        }
        let stream = self.next_stream;
        self.next_stream += 2;
        self.put_frame(HEADERS, END_HEADERS, stream, &block);
        stream
    }

    /// Sends a message, and leaves the stream open.
    pub fn send(&mut self, stream: u32, message: &impl Message) {
        self.put_frame(DATA, 0, stream, &framed(0, &message.encode_to_vec()));
    }

    /// Sends only the prefix of a message of this size.
    pub fn announce(&mut self, stream: u32, bytes: u32) {
        self.put_frame(DATA, 0, stream, &[&[0], &bytes.to_be_bytes()[..]].concat());
    }

    /// Sends a whole call with one message; returns its stream.
    pub fn call(&mut self, method: &str, message: &impl Message) -> u32 {
        self.call_with(method, &[], message)
    }

    /// Like [`RawGrpc::call`], with metadata.
    pub fn call_with(&mut self, method: &str, metadata: &[(&str, &str)], message: &impl Message) -> u32 {
        let stream = self.open(method, metadata);
        self.put_frame(DATA, END_STREAM, stream, &framed(0, &message.encode_to_vec()));
        stream
    }

    /// The next frame that belongs to a response.
    pub fn next_frame(&mut self) -> Frame {
        let output = std::mem::take(&mut self.output);
        self.socket.get_mut().write_all(&output).expect("sent");
        loop {
            let mut head = [0; 9];
            self.socket.read_exact(&mut head).expect("a frame");
            let [a, b, c, kind, flags, stream @ ..] = head;
            let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            self.socket.read_exact(&mut payload).expect("its payload");
            if [DATA, HEADERS, RESET].contains(&kind) {
                return Frame {
                    kind,
                    stream: u32::from_be_bytes(stream),
                    is_last: kind == RESET || flags & END_STREAM != 0,
                    payload,
                };
            }
        }
    }

    /// Skips frames up to the next one of this type on this stream.
    pub fn wait_for(&mut self, kind: u8, stream: u32) -> Frame {
        loop {
            let frame = self.next_frame();
            if frame.stream == stream {
                if frame.kind == kind {
                    return frame;
                }
                assert!(!frame.is_last, "the call has ended with {frame:?}");
            }
        }
    }

    fn put_frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let length = u32::try_from(payload.len()).expect("small").to_be_bytes();
        self.output
            .extend([&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat());
    }
}
