//! Converts a prefix to the `key` and `range_end` of a request.

/// The key and the range end of all keys with a prefix.
pub fn prefix_range(prefix: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let key = match prefix {
        // The smallest valid key; an empty key is rejected.
        [] => vec![0],
        prefix => prefix.to_vec(),
    };
    (key, prefix_end(prefix))
}

/// The first key after all keys with this prefix; a single zero byte if there is no such key.
fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    vec![0]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_range_ends_at_next_prefix() {
        let range = |key: &[u8], end: &[u8]| (key.to_vec(), end.to_vec());
        assert_eq!(prefix_range(b"a/"), range(b"a/", b"a0"));
        assert_eq!(prefix_range(b"a\xff"), range(b"a\xff", b"b"));
        assert_eq!(prefix_range(b"\xff\xff"), range(b"\xff\xff", b"\0"));
        assert_eq!(prefix_range(b""), range(b"\0", b"\0"));
    }
}
