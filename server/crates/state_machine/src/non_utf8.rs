//! Strings that are not valid UTF-8.
//!
//! etcd 3.5 and 3.6 accept any bytes as the name of a user or role, and log and store them unchanged. Holdfast keeps
//! names in Rust strings. So [`escape`] maps each byte that is not part of valid UTF-8 to a character of a reserved
//! range, and [`unescape`] restores the byte when the name is written to the database. The two functions are inverses,
//! so the records stay identical to etcd's.
//!
//! prost cannot decode messages with such strings, nor some of the unknown fields that etcd logs along with a request.
//! When prost fails, [`decode`] uses the message's descriptor to escape the strings and drop the unknown fields, and
//! then tries again.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use prost::encoding::encode_varint;
use prost_types::FileDescriptorSet;
use prost_types::field_descriptor_proto::{Label, Type};

use crate::command::CommandError;
use crate::proto_field::{FIXED_32, FIXED_64, LENGTH_DELIMITED, ProtoField, VARINT};

/// An escaped byte is represented by this code point plus the byte's value. Only bytes from 0x80 up are escaped.
const ESCAPE_BASE: u32 = 0x10_FF00;

/// Converts the bytes of a name to a string, escaping each byte that is not part of valid UTF-8.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    let push_bytes = |text: &mut String, bytes: &[u8]| {
        let to_char = |byte: &u8| char::from_u32(ESCAPE_BASE + u32::from(*byte)).expect("a character");
        text.extend(bytes.iter().map(to_char));
    };
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match escaped_byte(character) {
                // A literal character of the reserved range would later be mistaken for an escaped byte, so its UTF-8
                // bytes are escaped too.
                Some(_) => push_bytes(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes()),
                None => text.push(character),
            }
        }
        push_bytes(&mut text, chunk.invalid());
    }
    text
}

/// The bytes that [`escape`] made this string from.
pub(crate) fn unescape(text: &str) -> Cow<'_, [u8]> {
    if !text.chars().any(|it| escaped_byte(it).is_some()) {
        return Cow::Borrowed(text.as_bytes());
    }
    let mut bytes = Vec::with_capacity(text.len());
    for character in text.chars() {
        match escaped_byte(character) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    Cow::Owned(bytes)
}

/// Replaces each escaped byte in a name with the Unicode replacement character, as Go's JSON encoder does for invalid
/// bytes.
pub(crate) fn as_json_text(text: String) -> String {
    let replaced = |character| match escaped_byte(character) {
        Some(_) => char::REPLACEMENT_CHARACTER,
        None => character,
    };
    match unescape(&text) {
        Cow::Borrowed(_) => text,
        Cow::Owned(_) => text.chars().map(replaced).collect(),
    }
}

fn escaped_byte(character: char) -> Option<u8> {
    let byte = u32::from(character).checked_sub(ESCAPE_BASE)?;
    u8::try_from(byte).ok().filter(|byte| *byte >= 0x80)
}

/// Decodes `data` as the protobuf message type `name`, accepting what etcd accepts. The message type must not be
/// recursive.
pub(crate) fn decode<M: Message + Default>(name: &str, data: &Bytes) -> Result<M, CommandError> {
    M::decode(data.clone()).or_else(|error| {
        let escaped = escaped_message(name, data);
        escaped
            .and_then(|escaped| M::decode(Bytes::from(escaped)).ok())
            .ok_or_else(|| CommandError::Malformed(error.to_string()))
    })
}

/// Rewrites `data`, an encoded message of the type `name`: drops unknown fields and applies [`escape`] to all strings.
/// Returns `None` if `data` is not a message of that type.
pub(crate) fn escaped_message(name: &str, data: &[u8]) -> Option<Vec<u8>> {
    let transform = |text: &[u8]| escape(text).into_bytes();
    rewrite_message(name, data, &transform)
}

/// Rewrites `data`, an encoded message of the type `name`, by reversing [`escape`] in all its strings.
pub(crate) fn unescaped_message(name: &str, data: Vec<u8>) -> Vec<u8> {
    // The UTF-8 encoding of every escape character starts with 0xF4, so data without that byte needs no change.
    if !data.contains(&0xF4) {
        return data;
    }
    let transform = |text: &[u8]| match std::str::from_utf8(text) {
        Ok(text) => unescape(text).into_owned(),
        Err(_) => text.to_owned(),
    };
    rewrite_message(name, &data, &transform).unwrap_or(data)
}

/// The type of a field's value.
enum FieldKind {
    Text,
    /// A message of the type with this name.
    Message(String),
    Other,
}

/// The fields of each message type, keyed by field number and wire type. The wire type is part of the key because etcd
/// 3.7 treats a known number with a different wire type as an unknown field.
type Schema = HashMap<String, HashMap<(u64, u8), FieldKind>>;

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let files = FileDescriptorSet::decode(proto::DESCRIPTORS).expect("compiled in");
    let mut schema = Schema::new();
    for file in &files.file {
        for message in &file.message_type {
            let name = format!(".{}.{}", file.package(), message.name());
            let fields = schema.entry(name).or_default();
            for field in &message.field {
                let number = u64::try_from(field.number()).expect("positive");
                if field.label() == Label::Repeated {
                    // A packed repeated scalar field.
                    fields.insert((number, LENGTH_DELIMITED), FieldKind::Other);
                }
                let (wire_type, content) = match field.r#type() {
                    Type::String => (LENGTH_DELIMITED, FieldKind::Text),
                    Type::Message => (LENGTH_DELIMITED, FieldKind::Message(field.type_name().into())),
                    Type::Bytes => (LENGTH_DELIMITED, FieldKind::Other),
                    Type::Double | Type::Fixed64 | Type::Sfixed64 => (FIXED_64, FieldKind::Other),
                    Type::Float | Type::Fixed32 | Type::Sfixed32 => (FIXED_32, FieldKind::Other),
                    _ => (VARINT, FieldKind::Other),
                };
                fields.insert((number, wire_type), content);
            }
        }
    }
    schema
});

fn rewrite_message(name: &str, data: &[u8], transform: &dyn Fn(&[u8]) -> Vec<u8>) -> Option<Vec<u8>> {
    let fields = SCHEMA.get(name)?;
    let mut message = Vec::with_capacity(data.len());
    let mut at = 0;
    while let Some(field) = ProtoField::next(data, &mut at).ok()? {
        let value = match fields.get(&(field.number, field.wire_type)) {
            None => continue,
            Some(FieldKind::Other) => {
                message.extend_from_slice(&data[field.span]);
                continue;
            }
            Some(FieldKind::Text) => transform(&data[field.value]),
            Some(FieldKind::Message(name)) => rewrite_message(name, &data[field.value], transform)?,
        };
        encode_varint(field.number << 3 | u64::from(field.wire_type), &mut message);
        encode_varint(value.len() as u64, &mut message);
        message.extend_from_slice(&value);
    }
    Some(message)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proto::etcdserverpb::{AuthRoleAddRequest, InternalRaftRequest, RequestHeader};

    use super::*;

    const REQUEST: &str = ".etcdserverpb.InternalRaftRequest";

    #[test]
    fn non_utf8_names_are_escaped_reversibly() {
        assert_eq!(escape(b"caf\xe9"), "caf\u{10FFE9}");
        assert_eq!(*unescape("caf\u{10FFE9}"), *b"caf\xe9");
        assert_eq!(as_json_text(escape(b"caf\xe9")), "caf\u{FFFD}");
        assert_eq!(escape("café".as_bytes()), "café");
        // A literal character of the reserved range is escaped as its individual UTF-8 bytes.
        let reserved = "\u{10FFE9}".as_bytes();
        assert_eq!(escape(reserved).chars().count(), 4);
        let escaped = escape(reserved);
        assert_eq!(*unescape(&escaped), *reserved);
    }

    proptest! {
        #[test]
        fn escaping_is_injective(bytes: Vec<u8>) {
            let escaped = escape(&bytes);
            prop_assert_eq!(&*unescape(&escaped), &bytes[..]);
        }

        #[test]
        fn escaped_messages_round_trip(name: String, user: String, id: u64) {
            let request = InternalRaftRequest {
                header: Some(RequestHeader { id, username: user, auth_revision: 7 }),
                auth_role_add: Some(AuthRoleAddRequest { name }),
                ..Default::default()
            };
            let data = request.encode_to_vec();
            let escaped = escaped_message(REQUEST, &data).expect("a valid request");
            prop_assert!(InternalRaftRequest::decode(&escaped[..]).is_ok());
            prop_assert_eq!(unescaped_message(REQUEST, escaped), data);
        }

        #[test]
        fn escaping_arbitrary_bytes_never_panics(bytes: Vec<u8>) {
            if let Some(escaped) = escaped_message(REQUEST, &bytes) {
                prop_assert!(unescaped_message(REQUEST, escaped).len() <= bytes.len());
            }
        }
    }
}
