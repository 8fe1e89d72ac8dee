//! Finds the blocks of a PEM file as Go's `encoding/pem` does, which skips text and damaged blocks.

use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, PAD};

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";
const BLANKS: [char; 3] = [' ', '\t', '\r'];
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

pub(crate) struct Block {
    pub(crate) label: String,
    pub(crate) der: Vec<u8>,
}

pub(crate) struct Pem {
    pub(crate) blocks: Vec<Block>,
    /// The number of blocks that begin, but are truncated or not in base64.
    pub(crate) damaged: usize,
}

impl Pem {
    pub(crate) fn parse(bytes: &[u8]) -> Pem {
        let text = String::from_utf8_lossy(bytes);
        let mut blocks = Vec::new();
        let mut open: Option<(&str, String)> = None;
        for line in text.lines().map(|line| line.trim_end_matches(BLANKS)) {
            if let Some(end) = line.strip_prefix(END) {
                if let Some((label, body)) = open.take()
                    && end.strip_suffix(DASHES) == Some(label)
                    && let Ok(der) = BASE64.decode(body)
                {
                    let label = label.to_owned();
                    blocks.push(Block { label, der });
                }
            } else if let Some((before, begin)) = line.split_once(BEGIN) {
                let label = begin.strip_suffix(DASHES).filter(|_| before.is_empty());
                open = label.map(|label| (label, String::new()));
            } else if let Some((_, body)) = &mut open {
                let is_header = body.is_empty() && line.contains(':');
                if !is_header {
                    body.extend(line.split(BLANKS));
                }
            }
        }
        // A byte order mark hides the first block from Go.
        let lines = text.trim_start_matches('\u{feff}').lines();
        let damaged = lines.filter(|line| line.starts_with(BEGIN)).count() - blocks.len();
        Pem { blocks, damaged }
    }

    /// The content of the blocks with this label.
    pub(crate) fn labelled(self, label: &str) -> impl Iterator<Item = Vec<u8>> {
        let blocks = self.blocks.into_iter().filter(move |block| block.label == label);
        blocks.map(|block| block.der)
    }
}
