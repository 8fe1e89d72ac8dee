//! The output buffer for the socket. Small parts are coalesced by copying; large ones are sent zero-copy with vectored
//! writes.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

use crate::frame::{DATA, END_STREAM, HEAD_BYTES, PAYLOAD_BYTES_MAX, StreamId, put_head};

/// A payload of this size or more is not copied: an additional iovec costs less.
pub(crate) const SHARED_FROM_BYTES: usize = 4 << 10;
/// The minimum and maximum buffer size: a few responses with their headers, and the responses to a typical read.
const BUFFER_BYTES_MIN: usize = 1 << 10;
const BUFFER_BYTES_MAX: usize = 32 << 10;
/// Space to reserve for a frame other than DATA.
const SMALL_FRAME_BYTES: usize = 64;

/// The offset of the flags in a frame header.
const FLAGS_AT: usize = 4;

/// Bytes waiting to be written to the socket, in order. The writer consumes them as a [`Buf`].
#[derive(Debug, Default)]
pub struct Output {
    /// The sealed parts that precede `tail`.
    parts: VecDeque<Bytes>,
    /// Bytes in `parts`.
    parts_bytes: usize,
    end: BytesMut,
    /// The last DATA frame. It is extended with more data of the same stream while nothing follows it and none of it
    /// has been sent: a frame costs the client more than the bytes in it.
    last_data: Option<LastData>,
    /// Bytes sent since the buffer was last freed, and in the period before that, which predicts the next buffer size.
    sent: usize,
    expected: usize,
}

#[derive(Debug)]
struct LastData {
    stream: StreamId,
    /// Its start and end offsets in `tail`.
    start: usize,
    end: usize,
}

impl Output {
    /// Appends a part of a response.
    pub(crate) fn data(&mut self, stream: StreamId, payload: Bytes, ends: bool) {
        let is_copied = payload.len() < SHARED_FROM_BYTES;
        let copied = if is_copied { payload.len() } else { 0 };
        self.begin_data(stream, (payload.len(), copied), ends);
        self.put(payload);
    }

    /// Appends a part of a response by copying `first` and `rest`, which have `size` bytes in total.
    pub(crate) fn data_of(&mut self, stream: StreamId, size: usize, first: &[u8], rest: &[Bytes]) {
        self.begin_data(stream, (size, size), false);
        self.end.extend_from_slice(first);
        for part in rest {
            self.end.extend_from_slice(part);
        }
    }

    /// Starts or extends a DATA frame for `size` bytes, which must be appended next. `copied` of them need space in
    /// `tail`.
    fn begin_data(&mut self, stream: StreamId, (size, copied): (usize, usize), ends: bool) {
        let flags = if ends { END_STREAM } else { 0 };
        self.make_room(HEAD_BYTES + copied);
        if let Some(last) = &mut self.last_data
            && last.stream == stream
            && last.end == self.end.len()
            && last.end - last.start - HEAD_BYTES + size <= PAYLOAD_BYTES_MAX
        {
            last.end += size;
            let length = (last.end - last.start - HEAD_BYTES) as u32;
            let [_, length @ ..] = length.to_be_bytes();
            self.end[last.start..last.start + length.len()].copy_from_slice(&length);
            self.end[last.start + FLAGS_AT] |= flags;
            return;
        }
        let start = self.end.len();
        put_head(&mut self.end, size, DATA, flags, stream);
        self.last_data = Some(LastData {
            stream,
            start,
            end: start + HEAD_BYTES + size,
        });
    }

    /// The buffer to which frames are appended.
    pub(crate) fn end(&mut self) -> &mut BytesMut {
        self.end_for(SMALL_FRAME_BYTES)
    }

    /// The buffer to which frames are appended, with capacity for `bytes` more.
    pub(crate) fn end_for(&mut self, bytes: usize) -> &mut BytesMut {
        self.make_room(bytes);
        &mut self.end
    }

    /// Reserves capacity for this many bytes. A large full buffer is sealed instead, because growing would copy it.
    fn make_room(&mut self, bytes: usize) {
        if self.end.capacity() - self.end.len() >= bytes {
            return;
        }
        if self.end.len() >= BUFFER_BYTES_MAX / 2 {
            self.push_end();
        }
        let expected = match self.end.is_empty() && self.parts.is_empty() {
            true => self.expected.clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX),
            false if self.end.is_empty() => BUFFER_BYTES_MAX,
            false => 0,
        };
        self.end.reserve(bytes.max(expected));
    }

    fn push_end(&mut self) {
        self.last_data = None;
        if !self.end.is_empty() {
            let part = self.end.split().freeze();
            self.push(part);
        }
    }

    /// Appends the payload of a frame.
    fn put(&mut self, payload: Bytes) {
        if payload.len() < SHARED_FROM_BYTES {
            self.end.extend_from_slice(&payload);
            return;
        }
        self.push_end();
        self.push(payload);
    }

    fn push(&mut self, part: Bytes) {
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
        *self = Output {
            expected,
            ..Output::default()
        };
    }
}

impl Buf for Output {
    fn remaining(&self) -> usize {
        self.parts_bytes + self.end.len()
    }

    fn chunk(&self) -> &[u8] {
        self.parts.front().map_or(&self.end, |part| part)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let end = Some(&self.end[..]).filter(|end| !end.is_empty());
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
        self.last_data = None;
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
        self.end.advance(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::FrameHead;

    /// The client receives the same bytes however many the socket accepts per write.
    #[test]
    fn parts_leave_in_order_and_whole() {
        for taken in [1, 9, 4096, 5000, 20_000] {
            let mut output = Output::default();
            let mut expected = Vec::new();
            for (place, size) in [9, SHARED_FROM_BYTES, 3, 0, 2 * SHARED_FROM_BYTES, 70]
                .into_iter()
                .enumerate()
            {
                let payload = vec![place as u8; size];
                output.end().extend_from_slice(b"before");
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
                let offered: Vec<u8> = slices[..count]
                    .iter()
                    .flat_map(|part| &part[..])
                    .copied()
                    .collect();
                let size = taken.min(offered.len());
                sent.extend_from_slice(&offered[..size]);
                output.advance(size);
            }
            assert_eq!(sent, expected, "{taken} bytes at once");
        }
    }

    /// The frames in an output: streams, flags and payloads.
    fn frames(mut bytes: &[u8]) -> Vec<(StreamId, u8, Vec<u8>)> {
        let mut frames = Vec::new();
        while let Some(head) = FrameHead::read(bytes) {
            let payload = &bytes[HEAD_BYTES..HEAD_BYTES + head.length];
            frames.push((head.stream, head.flags, payload.to_vec()));
            bytes = &bytes[HEAD_BYTES + head.length..];
        }
        assert_eq!(bytes, b"");
        frames
    }

    #[test]
    fn small_parts_of_a_response_share_a_frame() {
        let mut output = Output::default();
        let bytes = Bytes::from_static;
        output.data(1, bytes(b"ab"), false);
        output.data_of(1, 3, b"c", &[bytes(b"d"), bytes(b"e")]);
        output.data(3, bytes(b"f"), false);
        output.data(1, bytes(b"g"), true);
        let expected = [
            (1, 0, b"abcde".to_vec()),
            (3, 0, b"f".to_vec()),
            (1, END_STREAM, b"g".to_vec()),
        ];
        assert_eq!(frames(output.chunk()), expected);
    }

    /// Frames must stay intact however much was sent before more data is added.
    #[test]
    fn a_frame_that_is_leaving_or_full_takes_no_more() {
        let mut output = Output::default();
        let mut sent = Vec::new();
        let mut expected = Vec::new();
        for (round, size) in [100, 10_000, 10_000, 5_000, 4_000, 0, 300, 300]
            .into_iter()
            .enumerate()
        {
            let payload = vec![round as u8; size];
            expected.extend_from_slice(&payload);
            let (first, rest) = payload.split_at(size / 2);
            if size < SHARED_FROM_BYTES {
                let rest = [Bytes::copy_from_slice(rest)];
                output.data_of(7, size, first, &rest);
            } else {
                output.data(7, payload.into(), false);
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
        assert!(
            frames
                .iter()
                .all(|frame| frame.2.len() <= PAYLOAD_BYTES_MAX)
        );
    }
}
