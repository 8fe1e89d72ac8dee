//! Splits and builds DER elements.
//!
//! x509-parser treats an optional field that it cannot parse as absent. That is unsafe for name constraints and
//! revocation lists, so they are read with these functions, which fail instead.

use webpki::Error;
use x509_parser::asn1_rs::{Any, FromDer};

pub(crate) const BOOLEAN: u8 = 0x01;
pub(crate) const INTEGER: u8 = 0x02;
pub(crate) const BIT_STRING: u8 = 0x03;
pub(crate) const OCTET_STRING: u8 = 0x04;
pub(crate) const OID: u8 = 0x06;
pub(crate) const SEQUENCE: u8 = 0x30;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Element<'a> {
    pub(crate) tag: u8,
    pub(crate) content: &'a [u8],
    /// The tag, the length and the content.
    pub(crate) encoded: &'a [u8],
}

impl<'a> Element<'a> {
    /// Parses `der`, which must be exactly one element.
    pub(crate) fn parse(der: &'a [u8]) -> Result<Element<'a>, Error> {
        match elements(der)?[..] {
            [element] => Ok(element),
            _ => Err(Error::BadDer),
        }
    }

    /// The content of this element, which must have the `tag`.
    pub(crate) fn content_of(self, tag: u8) -> Result<&'a [u8], Error> {
        (self.tag == tag).then_some(self.content).ok_or(Error::BadDer)
    }

    /// The items of this element, which must be a sequence.
    pub(crate) fn items(self) -> Result<Vec<Element<'a>>, Error> {
        elements(self.content_of(SEQUENCE)?)
    }

    /// The first item of this element, which must be a sequence.
    pub(crate) fn first_item(self) -> Result<Element<'a>, Error> {
        self.items()?.first().copied().ok_or(Error::BadDer)
    }
}

/// Splits `der` into consecutive elements. As in Go, a tag must have one byte, and a length its shortest form.
pub(crate) fn elements(mut der: &[u8]) -> Result<Vec<Element<'_>>, Error> {
    let mut elements = Vec::new();
    while let Some(&tag) = der.first() {
        let (rest, any) = Any::from_der(der).map_err(|_| Error::BadDer)?;
        let (content, encoded) = (any.data, &der[..der.len() - rest.len()]);
        if encoded[..encoded.len() - content.len()] != header(tag, content.len()) {
            return Err(Error::BadDer);
        }
        elements.push(Element { tag, content, encoded });
        der = rest;
    }
    Ok(elements)
}

/// Encodes an element whose content is the concatenation of `parts`.
pub(crate) fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    [header(tag, content.len()), content].concat()
}

fn header(tag: u8, length: usize) -> Vec<u8> {
    if let Ok(short @ ..=127) = u8::try_from(length) {
        return vec![tag, short];
    }
    let bytes: Vec<u8> = length.to_be_bytes().into_iter().skip_while(|byte| *byte == 0).collect();
    let count = u8::try_from(bytes.len()).expect("a length has at most 8 bytes");
    [vec![tag, 0x80 | count], bytes].concat()
}
