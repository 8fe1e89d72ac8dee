//! Translates messages between JSON and gRPC frames, based on their descriptors.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, SerializeOptions};
use serde_json::Value;

use crate::http::PREFIX_BYTES;
use crate::rpc::methods;

/// Maximum number of JSON values in a request, including nested values. A value takes as little as two bytes of JSON,
/// but a hundred times as much memory once parsed. The largest transaction that the server accepts has fewer than half
/// this many values.
const VALUES_MAX: usize = 200_000;

/// The descriptor of an existing method.
pub(super) fn method(service: &str, method: &str) -> MethodDescriptor {
    let call = methods::find(&format!("/{service}/{method}")).expect("the caller knows the service");
    call.descriptor().clone()
}

/// Converts the first JSON value in `json` to a framed message; also returns the number of bytes consumed. Returns
/// `None` if the value is incomplete. If `is_eof` is set, no more data follows, and empty input is an empty message.
pub(super) fn to_frame(
    json: &[u8],
    is_eof: bool,
    descriptor: &MessageDescriptor,
) -> Result<Option<(Bytes, usize)>, String> {
    let mut values = serde_json::Deserializer::from_slice(json).into_iter::<&serde_json::value::RawValue>();
    let value = match values.next() {
        Some(Ok(value)) => value.get(),
        Some(Err(error)) if error.is_eof() && !is_eof => return Ok(None),
        Some(Err(error)) => return Err(error.to_string()),
        None if is_eof => "{}",
        None => return Ok(None),
    };
    // A number at the very end of the input may continue in the next chunk, so it counts as incomplete.
    let consumed = values.byte_offset();
    if consumed == json.len() && !is_eof && !value.ends_with(['}', ']', '"']) {
        return Ok(None);
    }
    if !is_within_value_limit(value.as_bytes()) {
        return Err(format!("the request has more than {VALUES_MAX} values"));
    }
    let message = match value.trim() {
        "null" => DynamicMessage::new(descriptor.clone()),
        _ => parse(value, descriptor).map_err(|error| error.to_string())?,
    };
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).map_err(|_| "the message is too large".to_owned())?);
    message.encode(&mut frame).expect("a BytesMut grows as needed");
    Ok(Some((frame.freeze(), consumed)))
}

/// Parses a message from JSON. If that fails, retries after normalizing the rare integer notations that only Go's
/// parser accepts.
fn parse(json: &str, descriptor: &MessageDescriptor) -> serde_json::Result<DynamicMessage> {
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let mut deserializer = serde_json::Deserializer::from_str(json);
    DynamicMessage::deserialize_with_options(descriptor.clone(), &mut deserializer, &options).or_else(|_| {
        let mut value = serde_json::from_str(json)?;
        normalize_integers(&mut value, &Kind::Message(descriptor.clone()));
        DynamicMessage::deserialize_with_options(descriptor.clone(), value, &options)
    })
}

/// Rewrites integers such as `"6e1"`, and enum values such as `1.0`, without fraction and exponent.
fn normalize_integers(value: &mut Value, kind: &Kind) {
    let integer = match (&mut *value, kind) {
        (Value::Array(items), _) => {
            for item in items {
                normalize_integers(item, kind);
            }
            None
        }
        (Value::Object(members), Kind::Message(message)) => {
            for (name, member) in members {
                let field = message.get_field_by_json_name(name);
                if let Some(field) = field.or_else(|| message.get_field_by_name(name)) {
                    normalize_integers(member, &field.kind());
                }
            }
            None
        }
        (Value::Number(number), Kind::Enum(_)) => exact_integer(&number.to_string()),
        (Value::String(text), Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64) => exact_integer(text),
        _ => None,
    };
    if let Some(number) = integer.and_then(serde_json::Number::from_i128) {
        *value = Value::Number(number);
    }
}

/// Returns the value of a JSON number if it is an integer. The conversion is exact, because lease and member IDs do not
/// fit into an `f64`.
fn exact_integer(text: &str) -> Option<i128> {
    text.parse::<serde_json::Number>().ok()?;
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let fraction = fraction.trim_end_matches('0');
    let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
    let exponent: i32 = exponent.parse().ok()?;
    let shift = exponent.checked_sub(i32::try_from(fraction.len()).ok()?)?;
    let scale = 10_i128.checked_pow(shift.unsigned_abs())?;
    if shift >= 0 {
        digits.checked_mul(scale)
    } else {
        (digits % scale == 0).then_some(digits / scale)
    }
}

/// Whether valid JSON has at most [`VALUES_MAX`] values, counted by the commas and brackets outside of strings.
fn is_within_value_limit(json: &[u8]) -> bool {
    // Long requests are mostly Base64, which has none of these bytes. This count is many times faster than the exact one.
    if memchr::memchr3_iter(b',', b'[', b'{', json).count() <= VALUES_MAX {
        return true;
    }

    let (mut values, mut in_string, mut is_escaped) = (0, false, false);
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = in_string,
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => values += 1,
            _ => {}
        }
    }
    values <= VALUES_MAX
}

/// Splits a gRPC byte stream into messages.
#[derive(Default)]
pub(super) struct FrameDecoder(BytesMut);

impl FrameDecoder {
    pub(super) fn push(&mut self, data: &[u8]) {
        self.0.extend_from_slice(data);
    }

    pub(super) fn next(&mut self) -> Option<Bytes> {
        let prefix = self.0.get(1..PREFIX_BYTES)?;
        let length = u32::from_be_bytes(prefix.try_into().expect("four bytes")) as usize;
        if self.0.len() < PREFIX_BYTES + length {
            return None;
        }
        self.0.advance(PREFIX_BYTES);
        Some(self.0.split_to(length).freeze())
    }
}

/// Converts a message to JSON in the format of etcd's gateway.
pub(super) fn to_json(message: Bytes, descriptor: &MessageDescriptor) -> Result<Vec<u8>, String> {
    let message = DynamicMessage::decode(descriptor.clone(), message).map_err(|error| error.to_string())?;
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .stringify_64_bit_integers(true)
        .skip_default_fields(true);
    let mut json = Vec::new();
    let mut serializer = serde_json::Serializer::new(&mut json);
    let written = message.serialize_with_options(&mut serializer, &options);
    written.map_err(|error| error.to_string())?;
    Ok(json)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put() -> MessageDescriptor {
        method("etcdserverpb.KV", "Put").input()
    }

    fn frame(json: &str) -> Result<proto::etcdserverpb::PutRequest, String> {
        let (frame, _) = to_frame(json.as_bytes(), true, &put())?.expect("complete");
        Ok(proto::etcdserverpb::PutRequest::decode(&frame[PREFIX_BYTES..]).expect("a put"))
    }

    /// [HT-2]
    #[test]
    fn json_parsing_is_as_lenient_as_etcd() {
        let read = frame(r#"{"key":"Zm9v","value":"_-8","lease":"7","prev_kv":true,"x":[1]} {"#).expect("valid JSON");
        assert_eq!(read.key[..], *b"foo");
        assert_eq!(read.value[..], *b"\xff\xef");
        assert_eq!((read.lease, read.prev_kv), (7, true));
        let read = frame(r#"{"lease":-8,"prevKv":true,"value":null}"#).expect("valid JSON");
        assert_eq!((read.lease, read.prev_kv), (-8, true));
        assert_eq!(frame("").expect("empty"), Default::default());
        assert_eq!(frame("  {} ").expect("empty"), Default::default());
        for bad in ["{", "[", r#"{"key":1}"#, r#"{"key":"*"}"#, "{]", r#"{"lease":"x"}"#] {
            frame(bad).expect_err(bad);
        }
    }

    /// [X5]
    #[test]
    fn request_with_too_many_json_values_is_rejected() {
        let txn = method("etcdserverpb.KV", "Txn").input();
        let of = |count: usize| format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(count));
        to_frame(of(VALUES_MAX / 2 - 3).as_bytes(), true, &txn).expect("few enough");
        for many in [of(VALUES_MAX / 2), of(VALUES_MAX * 4)] {
            let error = to_frame(many.as_bytes(), true, &txn).expect_err("too many");
            assert_eq!(error, "the request has more than 200000 values");
        }
        let text = format!(r#"{{"name":"\"{}"}}"#, ",[{".repeat(VALUES_MAX));
        let user_get = method("etcdserverpb.Auth", "UserGet").input();
        to_frame(text.as_bytes(), true, &user_get).expect("a string is one value");
    }

    #[test]
    fn stream_is_split_into_json_values() {
        let stream = br#"{"key":"YQ=="}{"key":"Yg=="}"#;
        let consumed = |json: &[u8]| to_frame(json, false, &put()).unwrap().map(|(_, len)| len);
        assert_eq!(consumed(stream), Some(14));
        assert_eq!(consumed(&stream[..10]), None);
        assert_eq!(consumed(b"  "), None);
    }

    /// [HT-1]
    #[test]
    fn json_output_matches_etcd() {
        let response = proto::etcdserverpb::PutResponse {
            header: Some(proto::etcdserverpb::ResponseHeader {
                cluster_id: 1 << 60,
                revision: 7,
                ..Default::default()
            }),
            prev_kv: Some(proto::mvccpb::KeyValue::default()),
        };
        let kind = method("etcdserverpb.KV", "Put").output();
        let json = to_json(response.encode_to_vec().into(), &kind).expect("written");
        let expected = r#"{"header":{"cluster_id":"1152921504606846976","revision":"7"},"prev_kv":{}}"#;
        assert_eq!(String::from_utf8(json).expect("text"), expected);
    }
}
