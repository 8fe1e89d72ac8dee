//! Reads one file of the log archive as a stream. It has messages that are prefixed with their length, and may be gzipped.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use prost::Message;
use proto::holdfastpb::PastLogResponse;
use storage::StorageError;

use crate::{CommandError, file_kind};

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The length is a varint. gRPC cannot deliver a longer message to the archiver.
const LENGTH_BYTES_MAX: usize = 5;
const MESSAGE_BYTES_MAX: u64 = i32::MAX as u64;
/// Twice the size of a usual message. More is allocated only as it is read, because the length may be damaged.
const USUAL_BYTES_MAX: u64 = 256 << 10;

pub(super) struct Segment<'a> {
    path: &'a Path,
    content: Box<dyn BufRead>,
    is_compressed: bool,
}

impl<'a> Segment<'a> {
    pub(super) fn open(path: &'a Path) -> Result<Segment<'a>, CommandError> {
        if path.extension().is_some_and(|extension| extension == "age") {
            let text = format!("{} is encrypted; use `age --decrypt`", path.display());
            return Err(CommandError::usage(text));
        }

        let mut file = BufReader::new(File::open(path).map_err(StorageError::io("read", path))?);
        let is_compressed = file
            .fill_buf()
            .map_err(StorageError::io("read", path))?
            .starts_with(&GZIP_MAGIC);
        let content: Box<dyn BufRead> = if is_compressed {
            Box::new(BufReader::new(MultiGzDecoder::new(file)))
        } else {
            Box::new(file)
        };
        Ok(Segment {
            path,
            content,
            is_compressed,
        })
    }

    pub(super) fn next_message(&mut self) -> Result<Option<PastLogResponse>, CommandError> {
        read_message(&mut self.content).map_err(|error| self.explain(error))
    }

    /// Reads the rest of a compressed file, which verifies what was read before.
    pub(super) fn skip_to_end(&mut self) -> Result<(), CommandError> {
        if self.is_compressed {
            io::copy(&mut self.content, &mut io::sink()).map_err(|error| self.explain(error))?;
        }
        Ok(())
    }

    fn explain(&self, error: io::Error) -> CommandError {
        if error.raw_os_error().is_some() || error.kind() == io::ErrorKind::OutOfMemory {
            return StorageError::io("read", self.path)(error).into();
        }
        if !self.is_compressed
            && let Some(other_kind) = file_kind::explain(self.path, "a segment of the log archive")
        {
            return other_kind;
        }
        CommandError::data(format!("{} is damaged: {error}", self.path.display()))
    }
}

fn read_message(content: &mut impl BufRead) -> io::Result<Option<PastLogResponse>> {
    if content.fill_buf()?.is_empty() {
        return Ok(None);
    }

    let mut prefix = Vec::with_capacity(LENGTH_BYTES_MAX);
    for byte in content.by_ref().bytes().take(LENGTH_BYTES_MAX) {
        let byte = byte?;
        prefix.push(byte);
        let is_last = byte < 0x80;
        if is_last {
            break;
        }
    }
    let length = prost::decode_length_delimiter(&prefix[..])? as u64;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other("a message is longer than 2 GiB"));
    }

    let mut message = Vec::with_capacity(length.min(USUAL_BYTES_MAX) as usize);
    if content.take(length).read_to_end(&mut message)? as u64 != length {
        return Err(io::Error::other("it ends within a message"));
    }
    Ok(Some(PastLogResponse::decode(Bytes::from(message))?))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use proto::holdfastpb::PastEntry;

    use super::*;

    fn messages() -> (Vec<PastLogResponse>, Vec<u8>) {
        let messages = [0, 100, 20_000, 3_000_000].map(|bytes| PastLogResponse {
            entries: vec![PastEntry {
                data: vec![7; bytes].into(),
                ..PastEntry::default()
            }],
            ..PastLogResponse::default()
        });
        let encoded = messages
            .iter()
            .flat_map(Message::encode_length_delimited_to_vec)
            .collect();
        (messages.into(), encoded)
    }

    #[test]
    fn messages_of_any_size_are_read_and_a_cut_is_noticed() {
        let (messages, encoded) = messages();
        let read_all = |mut content: &[u8]| {
            std::iter::from_fn(|| read_message(&mut content).transpose()).collect::<io::Result<Vec<_>>>()
        };
        assert_eq!(read_all(&encoded).expect("intact"), messages);
        for length in [1, 50, 111, encoded.len() - 1] {
            assert!(read_all(&encoded[..length]).is_err(), "{length}");
        }
    }

    #[test]
    fn endless_garbage_is_refused_at_once() {
        for start in [&[0xff][..], &[0xff, 0xff, 0xff, 0xff, 0x0f]] {
            assert!(read_message(&mut BufReader::new(start.chain(io::repeat(0xff)))).is_err());
        }
    }

    #[test]
    fn checksum_is_verified_also_if_the_last_messages_are_not_needed() {
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&messages().1).expect("in memory");
        let mut bytes = gzip.finish().expect("in memory");
        let checksum = bytes.len() - 8;
        bytes[checksum] ^= 1;
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, bytes).expect("written");

        let mut segment = Segment::open(file.path()).expect("opened");
        assert!(segment.next_message().is_ok_and(|message| message.is_some()));
        assert!(segment.skip_to_end().is_err());
    }
}
