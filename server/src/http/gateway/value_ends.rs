//! Finds where JSON values end in a stream, so that each is parsed once, however many chunks it arrives in.

#[derive(Default)]
pub(super) struct ValueEnds {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl ValueEnds {
    /// Reads the next chunk. Returns whether an object or array at the top level ends in it.
    pub(super) fn scan(&mut self, chunk: &[u8]) -> bool {
        let mut has_end = false;
        for byte in chunk {
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.is_in_string = !self.is_in_string,
                _ if self.is_in_string => self.is_escaped = *byte == b'\\',
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => {
                    self.depth = self.depth.saturating_sub(1);
                    has_end |= self.depth == 0;
                }
                _ => {}
            }
        }
        has_end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn braces_in_strings_and_nested_values_end_nothing() {
        let mut ends = ValueEnds::default();
        let chunks = [r#"{"a":{}, "b":"}\"#, r#""}\\"#, r#""} {"#, "[]", "}"];
        assert_eq!(
            chunks.map(|chunk| ends.scan(chunk.as_bytes())),
            [false, false, true, false, true]
        );
    }
}
