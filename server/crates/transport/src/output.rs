//! The output buffer for the socket. Small parts are coalesced by copying; large ones are sent zero-copy with vectored
//! writes.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

use crate::frame::{DATA, END_STREAM, FRAME_HEADER_BYTES, PAYLOAD_BYTES_MAX, StreamId, put_frame_header};

/// A payload of at least this size is not copied, because an additional iovec costs less than the copy.
pub(crate) const ZERO_COPY_BYTES_MIN: usize = 4 << 10;
/// The minimum and maximum buffer size. The minimum holds a few responses with their headers; the maximum holds the
/// responses to a typical socket read.
const BUFFER_BYTES_MIN: usize = 1 << 10;
const BUFFER_BYTES_MAX: usize = 32 << 10;
/// Space to reserve for a frame other than DATA.
const SMALL_FRAME_BYTES: usize = 64;

/// The offset of the flags in a frame header.
const FLAGS_OFFSET: usize = 4;

/// Bytes waiting to be written to the socket, in order. The writer consumes them as a [`Buf`].
#[derive(Debug, Default)]
pub struct OutputBuffer {
    /// The sealed parts that precede `tail`.
    parts: VecDeque<Bytes>,
    /// Bytes in `parts`.
    parts_bytes: usize,
    tail: BytesMut,
    /// The last DATA frame. More data of the same stream is appended to this frame as long as no other frame follows it
    /// and no part of it has been sent. This reduces the client's per-frame overhead.
    open_frame: Option<OpenDataFrame>,
    /// Bytes sent since the buffer was last freed. `expected` is the number of bytes sent between the two frees before
    /// that, and is used to size the next buffer.
    sent: usize,
    expected: usize,
}

#[derive(Debug)]
struct OpenDataFrame {
    stream: StreamId,
    /// The start and end offsets of the frame in `tail`.
    start: usize,
    end: usize,
}

impl OutputBuffer {
    /// Appends a part of a response.
    pub(crate) fn put_data(&mut self, stream: StreamId, payload: Bytes, end_stream: bool) {
        let is_copied = payload.len() < ZERO_COPY_BYTES_MIN;
        let copied = if is_copied { payload.len() } else { 0 };
        self.start_data_frame(stream, payload.len(), copied, end_stream);
        self.put(payload);
    }

    /// Appends a part of a response by copying `first` and `rest`, which have `size` bytes in total.
    pub(crate) fn put_data_parts(&mut self, stream: StreamId, size: usize, first: &[u8], rest: &[Bytes]) {
        debug_assert_eq!(
            size,
            first.len() + rest.iter().map(Bytes::len).sum::<usize>(),
            "a frame has the length that its header announces"
        );

        self.start_data_frame(stream, size, size, false);
        self.tail.extend_from_slice(first);
        for part in rest {
            self.tail.extend_from_slice(part);
        }
    }

    /// Starts or extends a DATA frame for `size` bytes, which the caller must append next. `copied` is how many of
    /// those bytes will be copied into `tail` and need space there.
    fn start_data_frame(&mut self, stream: StreamId, size: usize, copied: usize, end_stream: bool) {
        let flags = if end_stream { END_STREAM } else { 0 };
        self.reserve(FRAME_HEADER_BYTES + copied);
        if let Some(last) = &mut self.open_frame
            && last.stream == stream
            && last.end == self.tail.len()
            && last.end - last.start - FRAME_HEADER_BYTES + size <= PAYLOAD_BYTES_MAX
        {
            debug_assert_eq!(
                self.tail[last.start + FLAGS_OFFSET] & END_STREAM,
                0,
                "no data follows the end of a stream"
            );
            last.end += size;
            let length = (last.end - last.start - FRAME_HEADER_BYTES) as u32;
            let [_, length @ ..] = length.to_be_bytes();
            self.tail[last.start..last.start + length.len()].copy_from_slice(&length);
            self.tail[last.start + FLAGS_OFFSET] |= flags;
            return;
        }
        let start = self.tail.len();
        put_frame_header(&mut self.tail, size, DATA, flags, stream);
        self.open_frame = Some(OpenDataFrame {
            stream,
            start,
            end: start + FRAME_HEADER_BYTES + size,
        });
    }

    /// The buffer to which frames are appended.
    pub(crate) fn tail(&mut self) -> &mut BytesMut {
        self.tail_for(SMALL_FRAME_BYTES)
    }

    /// The buffer to which frames are appended, with capacity for `bytes` more.
    pub(crate) fn tail_for(&mut self, bytes: usize) -> &mut BytesMut {
        self.reserve(bytes);
        &mut self.tail
    }

    /// Reserves capacity for `bytes` more bytes. If `tail` is large and full, it is sealed and replaced by a new
    /// buffer, because growing it would copy its content.
    fn reserve(&mut self, bytes: usize) {
        if self.tail.capacity() - self.tail.len() >= bytes {
            return;
        }
        if self.tail.len() >= BUFFER_BYTES_MAX / 2 {
            self.seal_tail();
        }
        let expected = match self.tail.is_empty() && self.parts.is_empty() {
            true => self.expected.clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX),
            false if self.tail.is_empty() => BUFFER_BYTES_MAX,
            false => 0,
        };
        self.tail.reserve(bytes.max(expected));
    }

    fn seal_tail(&mut self) {
        self.open_frame = None;
        if !self.tail.is_empty() {
            let part = self.tail.split().freeze();
            self.push(part);
        }
    }

    /// Appends the payload of a frame.
    fn put(&mut self, payload: Bytes) {
        if payload.len() < ZERO_COPY_BYTES_MIN {
            self.tail.extend_from_slice(&payload);
            return;
        }
        self.seal_tail();
        self.push(payload);
    }

    fn push(&mut self, part: Bytes) {
        debug_assert!(!part.is_empty(), "an empty chunk would look like the end of the output");
        self.parts_bytes += part.len();
        self.parts.push_back(part);
    }

    /// Frees the memory if no output is pending.
    pub fn free(&mut self) {
        if self.has_remaining() {
            return;
        }
        let expected = match self.sent {
            0 => self.expected,
            sent => sent,
        };
        *self = OutputBuffer {
            expected,
            ..OutputBuffer::default()
        };
    }
}

impl Buf for OutputBuffer {
    fn remaining(&self) -> usize {
        self.parts_bytes + self.tail.len()
    }

    fn chunk(&self) -> &[u8] {
        self.parts.front().map_or(&self.tail, |part| part)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let end = Some(&self.tail[..]).filter(|end| !end.is_empty());
        let parts = self.parts.iter().map(|part| &part[..]).chain(end);
        let mut count = 0;
        for (slice, part) in slices.iter_mut().zip(parts) {
            *slice = IoSlice::new(part);
            count += 1;
        }
        count
    }

    fn advance(&mut self, mut count: usize) {
        self.sent += count;
        self.open_frame = None;
        while let Some(part) = self.parts.front_mut() {
            let step = count.min(part.len());
            part.advance(step);
            self.parts_bytes -= step;
            count -= step;
            if !part.is_empty() {
                return;
            }
            self.parts.pop_front();
        }

        debug_assert_eq!(self.parts_bytes, 0, "only the bytes of parts are counted");
        self.tail.advance(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::FrameHeader;

    /// The client receives the same bytes no matter how many bytes the socket accepts per write.
    #[test]
    fn partial_writes_preserve_byte_order() {
        for taken in [1, 9, 4096, 5000, 20_000] {
            let mut output = OutputBuffer::default();
            let mut expected = Vec::new();
            for (index, size) in [9, ZERO_COPY_BYTES_MIN, 3, 0, 2 * ZERO_COPY_BYTES_MIN, 70]
                .into_iter()
                .enumerate()
            {
                let payload = vec![index as u8; size];
                output.tail().extend_from_slice(b"before");
                output.put(payload.clone().into());
                expected.extend(b"before");
                expected.extend(payload);
            }
            assert_eq!(output.remaining(), expected.len());
            let mut sent = Vec::new();
            while output.has_remaining() {
                let mut slices = [IoSlice::new(&[]); 3];
                let count = output.chunks_vectored(&mut slices);
                assert_eq!(output.chunk(), &*slices[0]);
                let offered: Vec<u8> = slices[..count].iter().flat_map(|part| &part[..]).copied().collect();
                let size = taken.min(offered.len());
                sent.extend_from_slice(&offered[..size]);
                output.advance(size);
            }
            assert_eq!(sent, expected, "{taken} bytes at once");
        }
    }

    /// Parses output into frames, and returns the stream, flags and payload of each.
    fn frames(mut bytes: &[u8]) -> Vec<(StreamId, u8, Vec<u8>)> {
        let mut frames = Vec::new();
        while let Some(head) = FrameHeader::read(bytes) {
            let payload = &bytes[FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + head.length];
            frames.push((head.stream, head.flags, payload.to_vec()));
            bytes = &bytes[FRAME_HEADER_BYTES + head.length..];
        }
        assert_eq!(bytes, b"");
        frames
    }

    #[test]
    fn small_chunks_are_coalesced_into_one_frame() {
        let mut output = OutputBuffer::default();
        let bytes = Bytes::from_static;
        output.put_data(1, bytes(b"ab"), false);
        output.put_data_parts(1, 3, b"c", &[bytes(b"d"), bytes(b"e")]);
        output.put_data(3, bytes(b"f"), false);
        output.put_data(1, bytes(b"g"), true);
        let expected = [
            (1, 0, b"abcde".to_vec()),
            (3, 0, b"f".to_vec()),
            (1, END_STREAM, b"g".to_vec()),
        ];
        assert_eq!(frames(output.chunk()), expected);
    }

    /// Frames must stay intact no matter how much of the output has been sent when more data is added.
    #[test]
    fn partly_sent_or_full_frame_is_not_extended() {
        let mut output = OutputBuffer::default();
        let mut sent = Vec::new();
        let mut expected = Vec::new();
        for (round, size) in [100, 10_000, 10_000, 5_000, 4_000, 0, 300, 300].into_iter().enumerate() {
            let payload = vec![round as u8; size];
            expected.extend_from_slice(&payload);
            let (first, rest) = payload.split_at(size / 2);
            if size < ZERO_COPY_BYTES_MIN {
                let rest = [Bytes::copy_from_slice(rest)];
                output.put_data_parts(7, size, first, &rest);
            } else {
                output.put_data(7, payload.into(), false);
            }
            let leaving = output.remaining() / 3;
            let mut taken = output.copy_to_bytes(leaving);
            while taken.has_remaining() {
                sent.push(taken.get_u8());
            }
        }
        sent.extend_from_slice(&output.copy_to_bytes(output.remaining()));
        let frames = frames(&sent);
        let payloads: Vec<u8> = frames.iter().flat_map(|frame| frame.2.clone()).collect();
        assert_eq!(payloads, expected);
        assert!(frames.iter().all(|frame| frame.2.len() <= PAYLOAD_BYTES_MAX));
    }
}
