//! The framing of gRPC messages: a flag byte and a four-byte length precede each message.

use bytes::Buf;

use crate::telemetry::metrics::Counter;

/// The flag and the length before each message.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Counts the messages in a byte stream that arrives in arbitrary chunks.
#[derive(Debug)]
pub(super) struct MessageCounter {
    bytes: Counter,
    messages: Option<Counter>,
    /// The received part of the next message's prefix.
    prefix: [u8; PREFIX_BYTES],
    prefix_len: usize,
    /// Messages whose prefix is complete.
    pub(super) started_messages: u64,
    /// The size of the last of them.
    pub(super) announced: usize,
    /// Bytes of the current message that have not arrived yet.
    remaining: usize,
    /// Maximum size of a message in bytes.
    pub(super) limit: usize,
    /// The size of a message that exceeds the limit.
    pub(super) too_large: Option<usize>,
}

impl MessageCounter {
    pub(super) fn new(bytes: Counter, messages: Option<Counter>, limit: usize) -> MessageCounter {
        MessageCounter {
            bytes,
            messages,
            prefix: [0; PREFIX_BYTES],
            prefix_len: 0,
            started_messages: 0,
            announced: 0,
            remaining: 0,
            limit,
            too_large: None,
        }
    }

    pub(super) fn is_between_messages(&self) -> bool {
        self.remaining == 0 && self.prefix_len == 0
    }

    pub(super) fn count(&mut self, mut data: &[u8]) {
        let mut payload_bytes = 0;
        while !data.is_empty() {
            if self.remaining > 0 {
                let step = self.remaining.min(data.len());
                self.remaining -= step;
                payload_bytes += step as u64;
                data = &data[step..];
                continue;
            }
            self.prefix[self.prefix_len] = data.get_u8();
            self.prefix_len += 1;
            if self.prefix_len == PREFIX_BYTES {
                let [_, length @ ..] = self.prefix;
                self.announced = u32::from_be_bytes(length) as usize;
                self.remaining = self.announced;
                if self.remaining > self.limit {
                    self.too_large = Some(self.remaining);
                }
                self.prefix_len = 0;
                self.started_messages += 1;
                if let Some(messages) = &self.messages {
                    messages.inc();
                }
            }
        }
        self.bytes.inc_by(payload_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_count_is_independent_of_chunk_boundaries() {
        let mut stream = Vec::new();
        for length in [0usize, 1, 4, 5, 300] {
            stream.push(0);
            stream.extend(u32::try_from(length).expect("small").to_be_bytes());
            stream.extend(std::iter::repeat_n(7, length));
        }
        for step in 1..stream.len() {
            let (bytes, messages) = (Counter::default(), Counter::default());
            let mut counter = MessageCounter::new(bytes.clone(), Some(messages.clone()), usize::MAX);
            stream.chunks(step).for_each(|chunk| counter.count(chunk));
            let counted = (bytes.get(), messages.get());
            assert_eq!(counted, (310, 5), "cut every {step} bytes");
        }
    }
}
