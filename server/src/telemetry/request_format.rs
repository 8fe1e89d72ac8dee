//! Formats requests for the log: in protobuf's text format, as in etcd, without secrets.
//!
//! Only the fields named in [`LOGGABLE_FIELDS`] appear with their content. For a value, only the size is logged;
//! passwords, tokens and any fields that a later version adds are left out.

use std::fmt::{self, Write as _};

use prost::Message;
use prost_reflect::{DynamicMessage, Kind, ReflectMessage, Value};

use crate::rpc::methods;

/// String fields whose content may be logged.
const LOGGABLE_FIELDS: [&str; 13] = [
    "key",
    "keys",
    "range_end",
    "name",
    "role",
    "roles",
    "user",
    "users",
    "username",
    "peerURLs",
    "clientURLs",
    "ver",
    "version",
];
/// The name of the field whose size is logged instead of its content.
const VALUE: &str = "value";
/// Longer requests are truncated, to keep the log readable.
const BYTES_MAX: usize = 4096;

/// A request from the raft log, such as `header:<ID:7> put:<key:"k" value_size:3>`.
pub(crate) fn format_entry(data: &[u8]) -> String {
    format_encoded("etcdserverpb.InternalRaftRequest", data)
}

/// A message of the API, such as `key:"k" range_end:"l"`.
pub(crate) fn format_message(name: &str, message: &impl Message) -> String {
    format_encoded(name, &message.encode_to_vec())
}

fn format_encoded(name: &str, data: &[u8]) -> String {
    let mut text = String::new();
    let descriptor = methods::message(name).expect("the message is in the descriptors");
    match DynamicMessage::decode(descriptor, data) {
        Ok(message) => write_fields(&mut text, &message).expect("writing to a String succeeds"),
        Err(error) => return format!("unreadable: {error}"),
    }
    if text.len() > BYTES_MAX {
        text.truncate(text.floor_char_boundary(BYTES_MAX));
        text.push('…');
    }
    text
}

/// Writes the fields of a message. The header comes first, as in etcd, although its field number is the highest.
fn write_fields(text: &mut String, message: &DynamicMessage) -> fmt::Result {
    if message.descriptor().name() == "TxnRequest" {
        return write_txn(text, message);
    }
    let (header, others): (Vec<_>, Vec<_>) = message.fields().partition(|(field, _)| field.name() == "header");
    for (field, value) in header.into_iter().chain(others) {
        let one = std::slice::from_ref(value);
        for value in value.as_list().unwrap_or(one) {
            if text.len() > BYTES_MAX {
                return Ok(());
            }
            if !is_loggable(field.name(), value) {
                continue;
            }
            if !text.is_empty() && !text.ends_with('<') {
                text.push(' ');
            }
            write_field(text, field.name(), &field.kind(), value)?;
        }
    }
    Ok(())
}

/// Writes a transaction. Each of its lists is in one pair of brackets, such as `compare:<> success:<a b> failure:<>`.
fn write_txn(text: &mut String, txn: &DynamicMessage) -> fmt::Result {
    for (number, field) in txn.descriptor().fields().enumerate() {
        let between = if number == 0 { "" } else { " " };
        write!(text, "{between}{}:<", field.name())?;
        for item in txn.get_field(&field).as_list().unwrap_or_default() {
            if !text.ends_with('<') {
                text.push(' ');
            }
            if let Some(item) = item.as_message() {
                write_fields(text, item)?;
            }
        }
        text.push('>');
    }
    Ok(())
}

fn is_loggable(name: &str, value: &Value) -> bool {
    match value {
        Value::Bytes(_) => name == VALUE || LOGGABLE_FIELDS.contains(&name),
        Value::String(_) => LOGGABLE_FIELDS.contains(&name),
        Value::List(_) | Value::Map(_) => false,
        _ => true,
    }
}

fn write_field(text: &mut String, name: &str, kind: &Kind, value: &Value) -> fmt::Result {
    match value {
        Value::Message(message) => {
            write!(text, "{name}:<")?;
            write_fields(text, message)?;
            text.write_char('>')
        }
        Value::Bytes(bytes) if name == VALUE => write!(text, "value_size:{}", bytes.len()),
        Value::Bytes(bytes) => write_text(text, name, bytes),
        Value::String(string) => write_text(text, name, string.as_bytes()),
        Value::List(_) | Value::Map(_) => Ok(()),
        Value::EnumNumber(number) => match kind.as_enum().and_then(|kind| kind.get_value(*number)) {
            Some(value) => write!(text, "{name}:{}", value.name()),
            None => write!(text, "{name}:{number}"),
        },
        Value::Bool(value) => write!(text, "{name}:{value}"),
        Value::I32(value) => write!(text, "{name}:{value}"),
        Value::I64(value) => write!(text, "{name}:{value}"),
        Value::U32(value) => write!(text, "{name}:{value}"),
        Value::U64(value) => write!(text, "{name}:{value}"),
        Value::F32(value) => write!(text, "{name}:{value}"),
        Value::F64(value) => write!(text, "{name}:{value}"),
    }
}

/// Writes a string in quotes, with protobuf's escapes.
fn write_text(text: &mut String, name: &str, bytes: &[u8]) -> fmt::Result {
    write!(text, "{name}:\"")?;
    for byte in &bytes[..bytes.len().min(BYTES_MAX)] {
        match byte {
            b'\n' => text.write_str("\\n")?,
            b'\r' => text.write_str("\\r")?,
            b'\t' => text.write_str("\\t")?,
            b'"' | b'\\' => write!(text, "\\{}", char::from(*byte))?,
            b' '..=b'~' => text.write_char(char::from(*byte))?,
            _ => write!(text, "\\{byte:03o}")?,
        }
    }
    text.write_char('"')
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
    use proto::etcdserverpb::request_op::Request as Operation;
    use proto::etcdserverpb::{
        AuthUserAddRequest, Compare, InternalAuthenticateRequest, InternalRaftRequest, PutRequest, RangeRequest,
        RequestHeader, RequestOp, TxnRequest,
    };

    use super::*;

    fn put() -> PutRequest {
        PutRequest {
            key: b"a\"\x01\n".to_vec().into(),
            value: "secret".into(),
            lease: 7,
            ..Default::default()
        }
    }

    #[test]
    fn requests_are_formatted_without_values() {
        let range = RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            limit: 5,
            ..Default::default()
        };
        assert_eq!(
            format_message("etcdserverpb.RangeRequest", &range),
            "key:\"k\" range_end:\"l\" limit:5"
        );
        let txn = TxnRequest {
            compare: vec![Compare {
                target: CompareTarget::Value.into(),
                key: "c".into(),
                target_union: Some(TargetUnion::Value("secret".into())),
                ..Default::default()
            }],
            success: vec![RequestOp {
                request: Some(Operation::RequestPut(put())),
            }],
            ..Default::default()
        };
        let request = InternalRaftRequest {
            header: Some(RequestHeader {
                id: 9,
                ..Default::default()
            }),
            txn: Some(txn),
            ..Default::default()
        };
        assert_eq!(
            format_entry(&request.encode_to_vec()),
            "header:<ID:9> txn:<compare:<target:VALUE key:\"c\" value_size:6> \
             success:<request_put:<key:\"a\\\"\\001\\n\" value_size:6 lease:7>> failure:<>>"
        );
    }

    #[test]
    fn passwords_and_tokens_are_left_out() {
        let add = AuthUserAddRequest {
            name: "u".to_owned(),
            password: "secret".to_owned(),
            hashed_password: "secret".to_owned(),
            ..Default::default()
        };
        let formatted = format_message("etcdserverpb.AuthUserAddRequest", &add);
        assert_eq!(formatted, "name:\"u\"");
        let request = InternalRaftRequest {
            authenticate: Some(InternalAuthenticateRequest {
                name: "u".to_owned(),
                password: "secret".to_owned(),
                simple_token: "secret".to_owned(),
            }),
            ..Default::default()
        };
        assert_eq!(format_entry(&request.encode_to_vec()), "authenticate:<name:\"u\">");
    }

    #[test]
    fn long_requests_are_truncated() {
        let put = PutRequest {
            key: vec![b'k'; 100_000].into(),
            ..Default::default()
        };
        let formatted = format_message("etcdserverpb.PutRequest", &put);
        assert!(
            formatted.len() < 2 * BYTES_MAX && formatted.ends_with('…'),
            "{formatted}"
        );
    }
}
