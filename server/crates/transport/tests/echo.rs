//! Tests the connection against the `h2` client, and with input that is split at arbitrary points.

use bytes::{Buf, Bytes, BytesMut};
use http::Request;
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use transport::{Connection, Event, Limits, OutputBuffer, StreamId};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const LIMITS: Limits = Limits {
    streams: 100,
    stream_window: 70_000,
    connection_window: 100_000,
    head_bytes: 16_384,
};

fn drain_output(output: &mut OutputBuffer) -> Bytes {
    output.copy_to_bytes(output.remaining())
}

/// Responds to each request with its own body, and the trailer `after: all`.
async fn serve(mut socket: DuplexStream, output_max: usize) -> Connection {
    let mut connection = Connection::new(LIMITS);
    let (mut input, mut events) = (BytesMut::new(), Vec::new());
    let mut preface = [0; PREFACE.len()];
    socket.read_exact(&mut preface).await.expect("the client preface");
    assert_eq!(preface, PREFACE);
    loop {
        connection.fill(output_max);
        while connection.output().has_remaining() {
            let output = drain_output(connection.output());
            if socket.write_all(&output).await.is_err() {
                return connection;
            }
            connection.fill(output_max);
        }
        if connection.is_done() || socket.read_buf(&mut input).await.unwrap_or(0) == 0 {
            return connection;
        }
        connection.receive(&mut input, &mut events).expect("valid frames");
        for event in events.drain(..) {
            echo(&mut connection, event);
        }
    }
}

fn echo(connection: &mut Connection, event: Event) {
    let end = |connection: &mut Connection, stream: StreamId| {
        connection.send_trailers(stream, [(&b"after"[..], &b"all"[..])]);
    };
    match event {
        Event::Request {
            stream,
            head,
            end_stream,
        } => {
            let path = (&b"path"[..], &head.path[..]);
            connection.send_headers(stream, 200, [path], false);
            if end_stream {
                end(connection, stream);
            }
        }
        Event::Data {
            stream,
            bytes,
            end_stream,
        } => {
            connection.release(stream, bytes.len());
            connection.send_data(stream, bytes, false);
            if end_stream {
                end(connection, stream);
            }
        }
        Event::Reset(_) | Event::Pong => {}
    }
}

/// Sends a body, and returns the response body.
async fn round_trip(mut client: h2::client::SendRequest<Bytes>, number: usize, body: Vec<u8>) -> Vec<u8> {
    let path = format!("/{number}/{}", "x".repeat(number * 100));
    let request = Request::post(format!("http://test{path}")).body(()).expect("a request");
    client = client.ready().await.expect("ready");
    let (response, mut sending) = client.send_request(request, false).expect("sent");
    let expected = body.len();
    let send = async move {
        let mut left = Bytes::from(body);
        while left.has_remaining() {
            sending.reserve_capacity(left.len());
            let free = std::future::poll_fn(|context| sending.poll_capacity(context))
                .await
                .expect("open")
                .expect("capacity");
            sending
                .send_data(left.split_to(free.min(left.len())), false)
                .expect("sent");
        }
        sending.send_data(Bytes::new(), true).expect("sent");
    };
    let receive = async move {
        let response = response.await.expect("a response");
        assert_eq!(response.headers()["path"], path);
        let mut body = response.into_body();
        let mut received = Vec::with_capacity(expected);
        while let Some(chunk) = body.data().await {
            let chunk = chunk.expect("data");
            body.flow_control().release_capacity(chunk.len()).expect("released");
            received.extend_from_slice(&chunk);
        }
        let trailers = body.trailers().await.expect("an end").expect("trailers");
        assert_eq!(trailers["after"], "all");
        received
    };
    tokio::join!(send, receive).1
}

fn bodies() -> impl Strategy<Value = Vec<Vec<u8>>> {
    let size = prop_oneof![Just(0usize), 1..100usize, 10_000..200_000usize];
    let body = (size, any::<u8>()).prop_map(|(size, first)| {
        let byte = |at: usize| first.wrapping_add((at % 251) as u8);
        (0..size).map(byte).collect()
    });
    prop::collection::vec(body, 1..8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// Bodies are echoed intact for any window size, body size and number of bodies.
    #[test]
    #[ignore = "slow"]
    fn h2_client_receives_echoed_bodies(
        bodies in bodies(),
        window in prop_oneof![Just(0u32), 1..100u32, Just(65_535), Just(1 << 20)],
        pipe in 1usize..100_000,
        output_max in 1usize..100_000,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let responses = runtime.block_on(async {
            let (near, far) = duplex(pipe);
            let serving = tokio::spawn(serve(far, output_max));
            let (client, connection) = h2::client::Builder::new()
                .initial_window_size(window.max(1))
                .handshake::<_, Bytes>(near)
                .await
                .expect("a connection");
            let connecting = tokio::spawn(connection);
 let tasks = bodies.iter().cloned().enumerate().map(|(number, body)| tokio::spawn(round_trip(client.clone(), number, body)));
            let mut responses = Vec::new();
            for task in tasks.collect::<Vec<_>>() {
                responses.push(task.await.expect("no panic"));
            }
            drop(client);
            let _ = connecting.await;
            serving.await.expect("no panic");
            responses
        });
        prop_assert_eq!(responses, bodies);
    }

    /// No input causes a panic or unbounded output.
    #[test]
    fn random_frames_give_same_result_for_any_chunking(
        frames in prop::collection::vec(
            (0u8..12, any::<u8>(), 0u32..9, prop::collection::vec(any::<u8>(), 0..40)),
            0..60,
        ),
        seeds in prop::collection::vec(any::<bool>(), 60),
    ) {
        let mut input = frame(4, 0, 0, &[]);
        // Use the header block for POST, http and / to turn about half of the HEADERS frames into valid requests.
        for ((kind, flags, stream, mut payload), is_head) in frames.into_iter().zip(seeds) {
            let is_good = kind == 1 && is_head;
            if is_good {
                payload = vec![0x83, 0x86, 0x84];
            }
            let flags = if is_good { flags & 1 | 4 } else { flags };
            input.extend(frame(kind, flags, stream, &payload));
        }
        let whole = feed_in_chunks(&input, input.len());
        for cut in [1, 2, 7, 9, 50] {
            prop_assert_eq!(&feed_in_chunks(&input, cut), &whole, "cut every {} bytes", cut);
        }
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("short").to_be_bytes();
    let head = [&length[1..], &[kind, flags], &stream.to_be_bytes()].concat();
    [&head, payload].concat()
}

/// The events and the output for an input that arrives in chunks.
fn feed_in_chunks(input: &[u8], chunk: usize) -> (Vec<Event>, Vec<u8>, bool) {
    let mut connection = Connection::new(LIMITS);
    let (mut left, mut events) = (BytesMut::new(), Vec::new());
    let mut has_failed = false;
    for chunk in input.chunks(chunk) {
        left.extend_from_slice(chunk);
        if connection.receive(&mut left, &mut events).is_err() {
            has_failed = true;
            break;
        }
    }
    (events, drain_output(connection.output()).into(), has_failed)
}

/// The server may respond before the request has ended. The client may then still send frames because it has not seen
/// the response, but those frames must follow the protocol.
#[test]
fn frames_after_early_response_are_validated() {
    const POST: [u8; 3] = [0x83, 0x86, 0x84];
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const WINDOW: u8 = 8;
    let mut connection = Connection::new(LIMITS);
    let mut settings = BytesMut::from(&frame(4, 0, 0, &[])[..]);
    let received = connection.receive(&mut settings, &mut Vec::new());
    received.expect("settings");
    drain_output(connection.output());
    let mut send = |kind, flags, payload: &[u8]| {
        let mut input = BytesMut::from(&frame(kind, flags, 1, payload)[..]);
        let mut events = Vec::new();
        connection
            .receive(&mut input, &mut events)
            .expect("no connection error");
        for event in events {
            if let Event::Request { stream, .. } = event {
                connection.send_headers(stream, 200, [], true);
            }
        }
        drain_output(connection.output())
    };
    let reset = |code: u8| frame(RESET, 0, 1, &[0, 0, 0, code]);
    assert!(send(HEADERS, 4, &POST).ends_with(&reset(0)));
    assert_eq!(send(DATA, 0, b"more"), b""[..]);
    assert_eq!(send(WINDOW, 0, &[0; 4]), reset(1));
    assert_eq!(send(HEADERS, 4, &POST), reset(1));
    assert_eq!(send(RESET, 0, &[0; 4]), b""[..]);
    assert_eq!(send(DATA, 0, b"more"), reset(5));
}

/// Sending a unary response is equivalent to sending headers, data and trailers separately, even while the client
/// resizes its HPACK table and when its windows are smaller than a response.
#[test]
fn send_unary_response_writes_same_bytes_as_separate_headers_data_and_trailers() {
    const CALL: (&[u8], &[u8]) = (b"content-type", b"application/grpc");
    const SUCCESS: (&[u8], &[u8]) = (b"grpc-status", b"0");
    let table_size = |size: u8| frame(4, 0, 0, &[0, 1, 0, 0, 0, size]);
    let window = |size: u8| frame(4, 0, 0, &[0, 4, 0, 0, 0, size]);
    let nothing = || frame(4, 0, 0, &[]);
    let more = |stream| frame(8, 0, stream, &[0, 1, 0, 0]);
    let steps = [
        (nothing(), 10, 0),
        (nothing(), 10, 20),
        (nothing(), 5_000, 0),
        (table_size(0), 10, 20),
        (nothing(), 10, 0),
        (table_size(200), 10, 0),
        (nothing(), 10, 20),
        (window(5), 10, 0),
        (nothing(), 10, 20),
        (window(200), 10, 20),
        (nothing(), 10, 5_000),
    ];
    let mut connections = [Connection::new(LIMITS), Connection::new(LIMITS)];
    for (number, (before, first, rest)) in steps.into_iter().enumerate() {
        let stream = 2 * number as u32 + 1;
        let first = Bytes::from(vec![b'f'; first]);
        let rest = (rest > 0).then(|| Bytes::from(vec![b'r'; rest]));
        let request = frame(1, 5, stream, &[0x83, 0x86, 0x84]);
        let mut outputs = Vec::new();
        for (which, connection) in connections.iter_mut().enumerate() {
            let send = |connection: &mut Connection, input: &[u8]| {
                let received = connection.receive(&mut BytesMut::from(input), &mut Vec::new());
                received.expect("good frames");
            };
            send(connection, &[&before[..], &request].concat());
            if which == 0 {
                connection.send_unary_response(stream, first.clone(), rest.as_ref());
            } else {
                connection.send_headers(stream, 200, [CALL], false);
                match &rest {
                    None => connection.send_data(stream, first.clone(), false),
                    Some(rest) => {
                        _ = connection.send_data_parts(stream, &first, std::slice::from_ref(rest));
                    }
                }
                connection.send_trailers(stream, [SUCCESS]);
            }
            connection.fill(usize::MAX);
            let sent = drain_output(connection.output());
            if connection.is_open(stream) {
                send(connection, &more(stream));
                connection.fill(usize::MAX);
            }
            assert!(!connection.is_open(stream), "step {number}");
            outputs.push([sent, drain_output(connection.output())].concat());
        }
        assert_eq!(outputs[0], outputs[1], "step {number}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// Random bytes seldom get past the first frames. Valid frames in a random order take the connection's assertions
    /// to exhausted and negative windows, and to streams that are reset while they wait for their turn.
    #[test]
    fn responses_complete_after_any_order_of_data_window_changes_and_resets(
        steps in prop::collection::vec((0..12u8, 0..4usize, 1..16_384u32), 0..80),
    ) {
        check_responses_complete(&steps);
    }
}

/// Each step is an action, the position of its stream, and a size.
fn check_responses_complete(steps: &[(u8, usize, u32)]) {
    const STREAMS: [StreamId; 4] = [1, 3, 5, 7];
    let initial_window = |size: u32| frame(4, 0, 0, &[&[0, 4][..], &size.to_be_bytes()].concat());
    let window_update = |stream, size: u32| frame(8, 0, stream, &size.to_be_bytes());
    let request = |stream| frame(1, 4, stream, &[0x83, 0x86, 0x84]);
    let data = |stream, size: u32| frame(0, 0, stream, &vec![0; size as usize]);
    let reset = |stream| frame(3, 0, stream, &[0; 4]);
    let receive = |connection: &mut Connection, input: &[u8]| {
        let mut events = Vec::new();
        connection
            .receive(&mut BytesMut::from(input), &mut events)
            .expect("valid frames");
        for event in events {
            echo(connection, event);
        }
    };

    let mut connection = Connection::new(LIMITS);
    receive(&mut connection, &initial_window(20_000));
    receive(&mut connection, &STREAMS.map(request).concat());

    for &(action, position, size) in steps {
        let stream = STREAMS[position];
        match action {
            0 => receive(&mut connection, &initial_window(size)),
            1 => receive(&mut connection, &window_update(0, size)),
            2 | 3 => receive(&mut connection, &window_update(stream, size)),
            4 if position == 0 => receive(&mut connection, &reset(stream)),
            5 | 6 => {
                connection.fill(size as usize);
                drain_output(connection.output());
            }
            _ => receive(&mut connection, &data(stream, size)),
        }
    }

    // Once the requests have ended and the windows are large, no response may be left behind.
    let end_of_request = |stream| frame(0, 1, stream, &[]);
    receive(&mut connection, &STREAMS.map(end_of_request).concat());
    receive(&mut connection, &initial_window(1 << 30));
    receive(&mut connection, &window_update(0, 1 << 30));
    connection.fill(usize::MAX);
    assert_eq!(STREAMS.map(|stream| connection.is_open(stream)), [false; 4]);
}
