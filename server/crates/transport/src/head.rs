//! The head of a request, and the validation of its header fields.

use bytes::Bytes;

use crate::hpack::HeaderField;

/// The pseudo-headers and header fields of a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestHead {
    /// The method, such as `POST`.
    pub method: Bytes,
    /// `http` or `https`, as sent by the client.
    pub scheme: Bytes,
    /// The requested host.
    pub authority: Option<Bytes>,
    /// The path and query.
    pub path: Bytes,
    /// All other fields, in order.
    pub fields: Vec<HeaderField>,
}

/// Why a request head is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeadError {
    /// A field is invalid, or a required one is missing.
    Malformed,
    /// All fields together are larger than allowed.
    TooLarge,
}

/// Collects the header fields of a request. All fields must be decoded even if the request is rejected, to keep the
/// HPACK table in sync with the client's.
pub(crate) struct HeadBuilder {
    head: RequestHead,
    /// The value of `content-length`.
    length: Option<u64>,
    is_malformed: bool,
    size_left: usize,
}

impl HeadBuilder {
    pub(crate) fn new(size_max: usize) -> HeadBuilder {
        HeadBuilder {
            head: RequestHead::default(),
            length: None,
            is_malformed: false,
            size_left: size_max,
        }
    }

    pub(crate) fn add(&mut self, field: HeaderField) {
        let Some(left) = self.size_left.checked_sub(field.size()) else {
            self.size_left = 0;
            self.head.fields = Vec::new();
            return;
        };
        self.size_left = left;
        self.is_malformed |= match field.name.first() {
            Some(b':') => !self.add_pseudo_header(&field),
            _ => !self.is_allowed(&field),
        };
        if !field.name.starts_with(b":") {
            self.head.fields.push(field);
        }
    }

    /// Adds a pseudo-header and returns whether it is valid. Pseudo-headers must precede all other fields, and each may
    /// appear only once.
    fn add_pseudo_header(&mut self, field: &HeaderField) -> bool {
        let value = field.value.clone();
        let slot = match &field.name[..] {
            b":method" => &mut self.head.method,
            b":scheme" => &mut self.head.scheme,
            b":path" => &mut self.head.path,
            b":authority" => {
                let is_first = self.head.authority.replace(value).is_none();
                return is_first && self.head.fields.is_empty();
            }
            _ => return false,
        };
        let is_first = std::mem::replace(slot, value).is_empty();
        is_first && self.head.fields.is_empty()
    }

    fn is_allowed(&mut self, field: &HeaderField) -> bool {
        match &field.name[..] {
            b"connection" | b"keep-alive" | b"proxy-connection" | b"transfer-encoding" | b"upgrade" => return false,
            b"te" if field.value != "trailers" => return false,
            b"content-length" => {
                let text = std::str::from_utf8(&field.value).ok();
                let length = text.and_then(|text| text.parse().ok());
                if length.is_none() || self.length.is_some_and(|before| Some(before) != length) {
                    return false;
                }
                self.length = length;
            }
            _ => {}
        }
        is_valid_name(&field.name) && !field.value.iter().any(|byte| b"\0\r\n".contains(byte))
    }

    /// The head, and the announced length of the body.
    pub(crate) fn finish(self) -> Result<(RequestHead, Option<u64>), HeadError> {
        if self.size_left == 0 {
            return Err(HeadError::TooLarge);
        }
        let required = [&self.head.method, &self.head.scheme, &self.head.path];
        let is_complete = required.iter().all(|part| !part.is_empty());
        if is_complete && !self.is_malformed {
            Ok((self.head, self.length))
        } else {
            Err(HeadError::Malformed)
        }
    }

    /// Whether the fields are valid as trailers.
    pub(crate) fn are_trailers(&self) -> bool {
        let required = [&self.head.method, &self.head.scheme, &self.head.path];
        let has_pseudo_header = self.head.authority.is_some() || required.iter().any(|part| !part.is_empty());
        !has_pseudo_header && !self.is_malformed
    }
}

/// Field names must be lower-case tokens.
fn is_valid_name(name: &[u8]) -> bool {
    let is_allowed = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'!' | b'#'..=b'\'' | b'*' | b'+' | b'^' | b'`' | b'|' | b'~');
    !name.is_empty() && name.iter().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(fields: &[(&'static str, &'static str)]) -> Result<(RequestHead, Option<u64>), HeadError> {
        let mut builder = HeadBuilder::new(1000);
        for (name, value) in fields {
            builder.add(HeaderField {
                name: Bytes::from_static(name.as_bytes()),
                value: Bytes::from_static(value.as_bytes()),
            });
        }
        builder.finish()
    }

    #[test]
    fn malformed_or_oversized_request_headers_are_rejected() {
        const GOOD: [(&str, &str); 3] = [(":method", "GET"), (":scheme", "http"), (":path", "/")];
        let (head, length) = build(&[&GOOD[..], &[("content-length", "7")]].concat()).expect("good");
        assert_eq!(
            (&head.method[..], &head.path[..], length),
            (&b"GET"[..], &b"/"[..], Some(7))
        );
        for missing in 0..3 {
            let mut fields = GOOD.to_vec();
            fields.remove(missing);
            assert_eq!(build(&fields), Err(HeadError::Malformed));
        }
        for wrong in [
            (":path", "/"),
            (":status", "200"),
            ("", "x"),
            ("Name", "x"),
            ("na me", "x"),
            ("name", "x\ny"),
            ("connection", "close"),
            ("te", "gzip"),
            ("content-length", "-1"),
        ] {
            assert_eq!(
                build(&[&GOOD[..], &[wrong]].concat()),
                Err(HeadError::Malformed),
                "{wrong:?}"
            );
        }
        assert_eq!(build(&[&[("a", "b")], &GOOD[..]].concat()), Err(HeadError::Malformed));
        let large = ("x".repeat(900).leak() as &str, "");
        assert_eq!(build(&[&GOOD[..], &[large]].concat()), Err(HeadError::TooLarge));
    }
}
