//! HPACK, the compression of header fields (RFC 7541).

mod decoder;
mod encoder;
mod huffman;
mod table;

pub(crate) use decoder::Decoder;
pub(crate) use encoder::Encoder;
pub use table::HeaderField;

/// The size of both dynamic tables, unless the client sets a smaller one.
const TABLE_BYTES: usize = 4096;

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use proptest::prelude::*;

    use super::decoder::DecodeError;
    use super::*;

    fn decoded(decoder: &mut Decoder, block: &[u8]) -> Result<Vec<(String, String)>, DecodeError> {
        let mut fields = Vec::new();
        decoder.decode(block, |field| {
            let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
            fields.push((text(&field.name), text(&field.value)));
        })?;
        Ok(fields)
    }

    fn pairs(fields: &[(&str, &str)]) -> Vec<(String, String)> {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        fields.iter().map(owned).collect()
    }

    /// RFC 7541, C.4: three requests with Huffman codes, which share a table.
    #[test]
    fn rfc_7541_examples_decode() {
        let mut decoder = Decoder::default();
        let first = [
            0x82, 0x86, 0x84, 0x41, 0x8c, 0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff,
        ];
        let request = [
            (":method", "GET"),
            (":scheme", "http"),
            (":path", "/"),
            (":authority", "www.example.com"),
        ];
        assert_eq!(decoded(&mut decoder, &first), Ok(pairs(&request)));
        let second = [0x82, 0x86, 0x84, 0xbe, 0x58, 0x86, 0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf];
        let more = [&request[..], &[("cache-control", "no-cache")]].concat();
        assert_eq!(decoded(&mut decoder, &second), Ok(pairs(&more)));
        let third = [
            0x82, 0x87, 0x85, 0xbf, 0x40, 0x88, 0x25, 0xa8, 0x49, 0xe9, 0x5b, 0xa9, 0x7d, 0x7f, 0x89, 0x25, 0xa8, 0x49,
            0xe9, 0x5b, 0xb8, 0xe8, 0xb4, 0xbf,
        ];
        let last = [
            (":method", "GET"),
            (":scheme", "https"),
            (":path", "/index.html"),
            (":authority", "www.example.com"),
            ("custom-key", "custom-value"),
        ];
        assert_eq!(decoded(&mut decoder, &third), Ok(pairs(&last)));
    }

    #[test]
    fn malformed_blocks_are_rejected() {
        for wrong in [
            // Index 0, an index beyond the table, a truncated string, an unterminated integer, an oversized table, and
            // a table size update after a field.
            &[0x80][..],
            &[0xbe],
            &[0x00, 0x05, b'a'],
            &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff],
            &[0x3f, 0xe2, 0x1f],
            &[0x82, 0x20],
        ] {
            assert_eq!(decoded(&mut Decoder::default(), wrong), Err(DecodeError), "{wrong:x?}");
        }
    }

    #[test]
    fn repeated_fields_encode_to_one_byte() {
        let mut encoder = Encoder::default();
        let mut decoder = Decoder::default();
        let head = [(":status", "200"), ("content-type", "application/grpc")];
        let lengths = [0; 3].map(|_| {
            let mut block = BytesMut::new();
            for (name, value) in head {
                encoder.encode(name.as_bytes(), value.as_bytes(), &mut block);
            }
            assert_eq!(decoded(&mut decoder, &block), Ok(pairs(&head)));
            block.len()
        });
        assert_eq!(lengths[1..], [2, 2], "{lengths:?}");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        /// Fields round-trip even when the client resizes the table between blocks.
        #[test]
        fn encoded_fields_round_trip(
            blocks in prop::collection::vec(
                (prop::option::of(0u32..5000), prop::collection::vec(("[a-c:]{1,3}|content-type", "[a-z]{0,9}"), 0..6)),
                1..8,
            ),
        ) {
            let (mut encoder, mut decoder) = (Encoder::default(), Decoder::default());
            for (table, fields) in blocks {
                if let Some(size) = table {
                    encoder.set_max_table_size(size);
                }
                let mut block = BytesMut::new();
                for (name, value) in &fields {
                    encoder.encode(name.as_bytes(), value.as_bytes(), &mut block);
                }
                prop_assert_eq!(decoded(&mut decoder, &block), Ok(fields));
            }
        }

        #[test]
        fn decoder_never_panics_on_random_input(blocks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..60), 1..4)) {
            let mut decoder = Decoder::default();
            for block in blocks {
                if decoded(&mut decoder, &block).is_err() {
                    break;
                }
            }
        }
    }
}
